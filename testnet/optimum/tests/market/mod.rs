//! What the tests and benches of the allocation share.

pub(crate) mod instance;
pub(crate) mod program;
