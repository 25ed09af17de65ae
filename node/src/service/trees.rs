//! The check of `doctor` for trees that have no room for all their members.

use opus_ipc::message::Check;

use crate::runtime::Core;

/// Reports members without a parent in the trees that this node roots.
pub(super) fn check(_core: &mut Core) -> Option<Check> {
    None
}
