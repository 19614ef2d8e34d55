//! The longer bodies of the bugs that are planted in the sequencer.

use skerry_proto::etcdpb::reply::Response;

use super::*;

impl Sequencer {
    /// Carries the leader state over into `term`, instead of reloading it.
    pub(super) fn keep_leadership(&mut self, term: Term) {
        if let Some(leader_state) = &mut self.leader_state {
            leader_state.term = term;
        }
    }

    /// Responds to the transactions whose compares have failed, before their batch has committed.
    pub(super) fn respond_to_failed_compares(&mut self, output: &BatchOutput) {
        for (job, (response, revision)) in self.jobs.iter_mut().zip(&output.responses) {
            if let Ok(Outcome::Buffered(Response::Txn(txn))) = response
                && !txn.succeeded
                && txn.responses.is_empty()
            {
                let mut txn = txn.clone();
                txn.header.get_or_insert_default().revision = *revision;
                let reply = std::mem::replace(&mut job.reply, oneshot::channel().0);
                let _ = reply.send(Ok(Outcome::Buffered(Response::Txn(txn))));
            }
        }
    }
}

/// Reports a timeout for a slow write, although the write is still in flight.
pub(super) async fn wait_briefly(
    host: &Host,
    writing: impl Future<Output = Result<()>>,
) -> Result<()> {
    host.timeout_at(host.runtime.now() + FAILURE_RETRY_DELAY, writing)
        .await
        .ok_or(Error::TIMEOUT)?
}
