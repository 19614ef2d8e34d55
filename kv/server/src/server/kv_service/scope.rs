//! Restricts a *limited client*, one that `security.limited-clients` lists, to the key ranges of its scope.
//! `Call::open` accepts only a [`ClientRequest`], whose row names its keys, so a new call cannot omit the check.

use skerry_net::Peer;
use skerry_net::calls::ClientRequest;
use skerry_storage::mvcc::Key;
use skerry_storage::storage::RegionView;
use skerry_storage::txn::{self, RegionCommand};
use tonic::{Request, Status};

/// Refuses a request for keys outside the scope of its sender. Returns the sender if it is a limited client.
pub(super) fn check<T: ClientRequest>(request: &Request<T>) -> Result<Option<Peer>, Status> {
    let Some(peer) = request.extensions().get::<Peer>() else { return Ok(None) };
    let Some(scope) = peer.scope() else { return Ok(None) };

    if !request.get_ref().keys().are_within(scope) {
        return Err(peer.refuse_keys());
    }
    Ok(Some(peer.clone()))
}

/// Wraps a search for the locks of a region, and skips the locks outside the caller's scope.
#[derive(Clone)]
pub(super) struct ScopedSearch<S: RegionCommand> {
    pub(super) search: S,
    /// The caller, if it is a limited client.
    pub(super) caller: Option<Peer>,
    /// Returns the keys of a command that the search has yielded.
    pub(super) keys_of: fn(&mut S::Command) -> &mut Vec<Key>,
}

impl<S: RegionCommand> RegionCommand for ScopedSearch<S> {
    type Command = S::Command;

    fn next_command(&mut self, view: &RegionView) -> txn::Result<Option<S::Command>> {
        let Some(mut command) = self.search.next_command(view)? else { return Ok(None) };

        if let Some(scope) = self.caller.as_ref().and_then(Peer::scope) {
            let keys = (self.keys_of)(&mut command);
            keys.retain(|key| key.user_key().is_ok_and(|key| scope.contains_key(&key)));
        }
        Ok(Some(command))
    }
}
