//! A storage whose leadership always changes between a view and the write computed from it. Such a write must be
//! rejected, or it would undo the new leader's writes.

use super::*;

/// Returns views from the previous term.
pub(crate) struct Deposed(pub(crate) Arc<LocalStorage>);

impl Storage for Deposed {
    fn permits(&self) -> &Arc<Permits> {
        self.0.permits()
    }

    fn async_snapshot(&self, context: &RequestContext) -> StorageFuture<RegionView> {
        let StorageFuture::Ready(Some(shown)) = self.0.async_snapshot(context) else {
            panic!("local storage knows at once")
        };
        let term = Term::new(TERM.get() - 1);
        StorageFuture::ready(shown.map(|view| RegionView { term, ..view }))
    }

    fn async_write(
        &self,
        context: &RequestContext,
        batch: WriteBatch,
        permit: Permit,
    ) -> StorageFuture<()> {
        self.0.async_write(context, batch, permit)
    }

    fn regions(&self) -> Vec<Arc<metapb::Region>> {
        self.0.regions()
    }
}
