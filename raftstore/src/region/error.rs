//! The reasons for which a split, a merge or a membership change is invalid.

use skerry_proto::metapb::Peer;
use skerry_proto::types::StoreId;

/// Why a change cannot be applied to a region.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum InvalidChange {
    #[error("a split needs at least one key")]
    NoSplitKey,
    #[error("split keys must ascend strictly inside the region")]
    SplitKeysOutOfOrder,
    #[error("a split needs a region id and as many peer ids as there are peers")]
    MissingSplitIds,
    #[error("the regions are not neighbours")]
    NotNeighbours,
    #[error("a region is in a joint configuration")]
    MergeWhileJoint,
    #[error("the regions are not on the same stores")]
    DifferentStores,
    #[error("the region is in a joint configuration")]
    Joint,
    #[error("the region is not in a joint configuration")]
    NotJoint,
    #[error("two changes for one store")]
    DuplicateStore,
    #[error("several changes at once must involve a voter")]
    NoVoterChanged,
    #[error("no voter would be left")]
    NoVoterLeft,
    #[error("a voter must be demoted to learner before a joint change removes it")]
    VoterNotDemoted,
    #[error("a change names no peer")]
    NoPeer,
    #[error("{0} has another replica of the region")]
    StoreHasReplica(StoreId),
    #[error("{0} is not a member of the region")]
    PeerNotFound(Peer),
    #[error("{0} already has that role")]
    RoleUnchanged(Peer),
}
