//! The longer bodies of the bugs that are planted in the sequencer.

use skerry_proto::etcdpb::reply::Response;

use super::*;

impl Sequencer {
    pub(super) fn keep_leadership(&mut self, term: Term) {
        for leadership in self.leadership.iter_mut() {
            leadership.term = term;
        }
    }

    pub(super) fn answer_failed_compares(&mut self, output: &BatchOutput) {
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

pub(super) async fn give_up(host: &Host, writing: impl Future<Output = Result<()>>) -> Result<()> {
    host.timeout_at(host.runtime.now() + FAILURE_RETRY_DELAY, writing)
        .await
        .ok_or(Error::TIMEOUT)?
}
