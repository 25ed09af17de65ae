//! Constructors for the results of `doctor`.

use opus_ipc::message::Check;

pub(super) fn good(name: &str) -> Check {
    Check {
        name: name.to_owned(),
        ok: true,
        cause: None,
        fix: None,
    }
}

pub(super) fn bad(name: &str, cause: String, fix: String) -> Check {
    Check {
        name: name.to_owned(),
        ok: false,
        cause: Some(cause),
        fix: Some(fix),
    }
}
