//! Constructors for the results of `doctor`.

use opus_ipc::message::Check;

/// A check that passed.
pub fn good(name: &str) -> Check {
    Check {
        name: name.to_owned(),
        ok: true,
        cause: None,
        fix: None,
    }
}

/// A check that failed.
pub fn bad(name: &str, cause: String, fix: String) -> Check {
    Check {
        name: name.to_owned(),
        ok: false,
        cause: Some(cause),
        fix: Some(fix),
    }
}
