//! IPC faults that several methods return.

use opus_apps::AppRef;
use opus_ipc::message::{Code, Fault};
use opus_site::{Ending, Refusal};

/// Wait before a client asks again for a spec that has not arrived yet.
const SPEC_RETRY_MS: u64 = 500;

pub(super) fn parse_app(text: &str) -> Result<AppRef, Fault> {
    AppRef::from_input(text)
        .map_err(|error| Fault::new(Code::BadRequest, format!("{text:?}: {error}")))
}

/// The fault for calls on an attachment that has ended. Clients retry on `unavailable`, which is
/// useless once the monthly limit is reached or a permit has lapsed.
pub(super) fn ended_because(why: &Ending) -> Fault {
    let msg = format!("the attachment ended: {why}");
    match why {
        Ending::MonthUsedUp => month_used_up(),
        Ending::Denied(_) => Fault::new(Code::Denied, msg),
        Ending::Retired | Ending::Slow | Ending::Detached | Ending::Senders | Ending::Other(_) => {
            Fault::new(Code::Unavailable, msg)
        }
    }
}

pub(super) fn month_used_up() -> Fault {
    Fault::new(Code::Quota, Ending::MonthUsedUp.to_string()).help("opus-node limit --month SIZE")
}

/// Converts a refusal of the site manager to a fault.
pub(super) fn refused(refusal: Refusal) -> Fault {
    let msg = refusal.to_string();
    match refusal {
        Refusal::Spec(_) => Fault::new(Code::BadRequest, msg).help("opus-node app sign --help"),
        Refusal::Version { .. } => Fault::new(Code::Exists, msg),
        Refusal::NotFound(_) => Fault::new(Code::NotFound, msg)
            .help("opus-node app list")
            .retry_ms(SPEC_RETRY_MS),
        Refusal::Retired(_) | Refusal::Ended(_) | Refusal::Draining => {
            Fault::new(Code::Unavailable, msg)
        }
        Refusal::Ambiguous(apps) => {
            let name = apps.first().and_then(|app| app.split('.').next());
            let name = name.unwrap_or("NAME");
            Fault::new(Code::BadRequest, msg).help(format!("opus-node name {name} {name}.OWNER"))
        }
        Refusal::Role(_) | Refusal::Name => Fault::new(Code::BadRequest, msg),
        Refusal::Denied(_) => Fault::new(Code::Denied, msg),
        Refusal::Busy(_) => Fault::new(Code::Busy, msg),
        Refusal::Full(_) | Refusal::Senders(_) => Fault::new(Code::Quota, msg),
    }
}
