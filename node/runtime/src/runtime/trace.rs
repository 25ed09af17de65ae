//! Logs the events of the machines at the level `debug`, with each machine's crate as the target.
//!
//! Events that can hold frame keys, permits or programs appear only by name.

use std::fmt::{self, Debug, Write};

use opus_site::Event as SiteEvent;

/// The names of an event's variant and of the variants that it wraps, without any value.
pub(super) struct Name<'a, E>(pub(super) &'a E);

/// Keeps the leading names of a derived `Debug` output, and stops it at the first value.
struct LeadingNames(Vec<String>);

impl<E: Debug> Debug for Name<'_, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names = LeadingNames(Vec::new());
        match write!(names, "{:?}", self.0) {
            Ok(()) | Err(fmt::Error) => f.write_str(&names.0.join("/")),
        }
    }
}

impl Write for LeadingNames {
    fn write_str(&mut self, part: &str) -> fmt::Result {
        let is_name = part.starts_with(char::is_uppercase) && part.chars().all(char::is_alphabetic);
        if is_name {
            self.0.push(part.to_owned());
        } else if part != "(" {
            return Err(fmt::Error);
        }
        Ok(())
    }
}

pub(super) fn site_event(event: &SiteEvent) {
    let shown: &dyn Debug = match event {
        SiteEvent::Deployed { .. }
        | SiteEvent::Refused { .. }
        | SiteEvent::Ended { .. }
        | SiteEvent::Member { .. }
        | SiteEvent::Members { .. }
        | SiteEvent::Contact(_)
        | SiteEvent::Log { .. }
        | SiteEvent::Probe(_) => event,
        SiteEvent::Attached { .. }
        | SiteEvent::Replicas { .. }
        | SiteEvent::ReplicaPage { .. }
        | SiteEvent::Entry { .. }
        | SiteEvent::Overlay(_)
        | SiteEvent::Relay(_)
        | SiteEvent::Help(_)
        | SiteEvent::Access(_)
        | SiteEvent::Unreachable(_)
        | SiteEvent::Plan(_) => &Name(event),
    };
    tracing::debug!(target: "opus_site", event = ?shown, "site event");
}

#[cfg(test)]
mod tests {
    use opus_fetch::{Digest, module::Event};

    use super::*;

    #[test]
    fn name_shows_no_value() {
        let program = Event::Got(Digest::of(b"Secret"), "Secret".into());
        assert_eq!(format!("{:?}", Name(&Some(program))), "Some/Got");
        assert_eq!(format!("{:?}", Name(&Some("Secret"))), "Some");
        assert_eq!(format!("{:?}", Name(&Some([7_u8; 32]))), "Some");
    }
}
