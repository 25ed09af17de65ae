//! The specs of an event's three applications, and their deployment.

use std::time::Duration;

use opus_apps::{
    Access, AppKind, AppRef, Audience, Delivery, PermitRole, SignedApp, Spec, SpecError,
};
use opus_core::codec;
use opus_ipc::{
    Code,
    client::{CallError, Client},
    message::{AppDeploy, AppShow, AppUpdate, NameCheck},
};
use tokio::time::{Instant, sleep};

use crate::{
    failure::Failure,
    node::{Event, RETRY_DELAY},
    owner::Owner,
};

/// A frame that is older has been fetched over HTTP, or skipped.
const DEADLINE_MS: u32 = 8_000;

/// The highest knob: players buffer seconds, so the tree's delay does not matter.
const KNOB_MILLI: u32 = 16_000;

/// Longest wait for the network's current specs. An event also starts without them.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// Attempts to deploy while other commands of the owner do the same.
const ATTEMPTS_MAX: u32 = 5;

/// The spec of the application that carries the segments.
pub(crate) fn stream(event: &Event) -> Result<Spec, SpecError> {
    let mut spec = Spec::new(&event.name, AppKind::MultiSender, 1)?;
    spec.sla.reliability = 0.0;
    (spec.sla.deadline_ms, spec.sla.latency_ms) = (DEADLINE_MS, DEADLINE_MS);
    spec.sla.knob_milli = Some(KNOB_MILLI);
    spec.delivery = Some(Delivery {
        sender_copies: Some(1),
        keep_kib: 0,
        keep_s: 0,
        ..Delivery::default_for(spec.class())
    });
    spec.access = Some(Access {
        send: Audience::OWNER,
        ..Access::default()
    });
    Ok(spec)
}

/// The spec of the service whose replicas are the relays. If it `is_closed`, they need permits.
pub(crate) fn web(event: &Event, is_closed: bool) -> Result<Spec, SpecError> {
    let mut spec = Spec::new(&event.web_name(), AppKind::Service, 1)?;
    spec.access = is_closed.then(|| Access {
        serve: Audience::OWNER,
        ..Access::default()
    });
    Ok(spec)
}

/// The spec of the service through which relays reach a source. Viewers are never sent there.
pub(crate) fn origins(event: &Event) -> Result<Spec, SpecError> {
    let mut spec = web(event, true)?;
    spec.name = event.origins().name;
    Ok(spec)
}

/// Deploys `wanted`, unless a suitable version is known. Returns the spec in force.
///
/// Errors: the owner uses the name for another kind of application, or the node refuses.
pub(crate) async fn deploy(client: &Client, owner: &Owner, wanted: &Spec) -> Result<Spec, Failure> {
    let app = AppRef::new(&wanted.name, owner.event.owner).to_string();
    // A second version 1 would compete with the one that is still on its way here.
    drop(opus_ipc::client::retry(REFRESH_TIMEOUT, || client.refresh(&app)).await);
    let mut attempts = 0;
    loop {
        let known = fetch(client, &app, Duration::ZERO).await?;
        let spec = match &known {
            Some(known) => successor(known, wanted)?,
            None => wanted.clone(),
        };
        if known.as_ref() == Some(&spec) {
            return Ok(spec);
        }
        if known.is_none()
            && let Some(taken) = client.call(&NameCheck { app: app.clone() }).await?.taken
        {
            let help =
                "choose another name for the event; a standby needs the event's key, with --key";
            return Err(Failure::failed(taken).help(help));
        }
        let signed = SignedApp::sign(&spec, &client.welcome().network, owner.key.secret())?;
        let (signed, dry_run) = (signed.encode(), None);
        let deployed = match known {
            Some(_) => client.call(&AppUpdate { signed, dry_run }).await,
            None => client.call(&AppDeploy { signed, dry_run }).await,
        };
        let Err(error) = deployed else {
            return Ok(spec);
        };
        attempts += 1;
        let was_overtaken = error.fault().is_some_and(|it| it.code == Code::Exists);
        if attempts == ATTEMPTS_MAX || !(was_overtaken || error.is_transient()) {
            return Err(error.into());
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the spec in force, or `None` if the node does not know `app` within `patience`.
pub(crate) async fn fetch(
    client: &Client,
    app: &str,
    patience: Duration,
) -> Result<Option<Spec>, Failure> {
    let deadline = Instant::now() + patience;
    let show = AppShow {
        app: app.to_owned(),
    };
    loop {
        match client.call(&show).await {
            Ok(view) => return Ok(Some(Spec::from_cbor(&codec::encode(&view.spec))?)),
            Err(CallError::Fault(fault)) if fault.code == Code::NotFound => {
                if Instant::now() >= deadline {
                    return Ok(None);
                }
            }
            Err(error) if error.is_transient() => {}
            Err(error) => return Err(error.into()),
        }
        sleep(RETRY_DELAY).await;
    }
}

/// The version that should be in force. It is `known` itself, with any tuning by the owner, unless
/// that is retired or lacks a restriction. A standby without `--closed` thus opens nothing.
fn successor(known: &Spec, wanted: &Spec) -> Result<Spec, Failure> {
    let version = known.version.saturating_add(1);
    if known.retired {
        // Permits from before the retirement must not become valid again.
        let serial = known.serial().saturating_add(1);
        let private = known
            .access
            .clone()
            .filter(|_| known.is_private() && known.kind == wanted.kind);
        let access = Some(Access {
            serial,
            ..private
                .or_else(|| wanted.access.clone())
                .unwrap_or_default()
        });
        return Ok(Spec {
            version,
            access,
            revoked: known.revoked.clone(),
            ..wanted.clone()
        });
    }
    if known.kind != wanted.kind
        || known.sender_copies().is_some() != wanted.sender_copies().is_some()
    {
        let (name, kind) = (&known.name, known.kind.name());
        let message = format!("this key already uses {name} for another application ({kind})");
        return Err(Failure::failed(message).help("choose another name for the event"));
    }
    if wanted.requires(PermitRole::Serve) && !known.requires(PermitRole::Serve) {
        let access = Some(Access {
            serve: Audience::OWNER,
            ..known.access.clone().unwrap_or_default()
        });
        return Ok(Spec {
            version,
            access,
            ..known.clone()
        });
    }
    Ok(known.clone())
}

impl From<SpecError> for Failure {
    fn from(error: SpecError) -> Self {
        Self::failed(format!("invalid spec: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event() -> Event {
        Event {
            name: "hall1".to_owned(),
            owner: [1; 32],
        }
    }

    #[test]
    fn only_the_owner_sends_and_only_one_copy() {
        let signed = SignedApp::sign(&stream(&event()).unwrap(), "main", &[7; 32]).unwrap();
        let spec = Spec::from_cbor(signed.spec_bytes()).unwrap();
        assert!(spec.requires(PermitRole::Send) && !spec.requires(PermitRole::Receive));
        assert_eq!(spec.sender_copies(), Some(1));
    }

    #[test]
    fn closes_an_open_event_but_never_opens_one() {
        let [open, closed] = [false, true].map(|it| web(&event(), it).unwrap());
        let updated = successor(&open, &closed).unwrap();
        assert!(updated.version == 2 && updated.requires(PermitRole::Serve));
        assert_eq!(successor(&updated, &open).unwrap(), updated);
    }

    #[test]
    fn replaces_a_retired_application_but_no_other() {
        let wanted = stream(&event()).unwrap();
        let mut other = Spec::new("hall1", AppKind::MultiSender, 4).unwrap();
        assert!(successor(&other, &wanted).is_err());
        other.retired = true;
        let revived = successor(&other, &wanted).unwrap();
        assert_eq!(revived.version, 5);
        assert_eq!(revived.serial(), 2);
        assert!(!revived.retired);
    }
}
