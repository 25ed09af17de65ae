//! Finds the store that a command names, and the permit for its calls.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use opus_apps::{AppRef, Spec};
use opus_ipc::{
    Code,
    client::{CallError, Client, retry},
};

use super::args::{StoreAccessArgs, StoreOwnerArgs};
use crate::{
    args::Global,
    connect::{connect, spec_of, view_of},
    exit::{Exit, Failure},
    output::warn,
    owner::{Owner, key_or_default, parse_permit},
};

/// Longest wait for the spec of an application that was deployed through another node.
const SPEC_TIMEOUT: Duration = Duration::from_secs(2);

/// A store, as one command reaches it.
#[derive(Debug)]
pub(super) struct StoreHandle {
    pub(super) client: Client,
    /// The full name.
    pub(super) app: String,
    credential: StoreCredential,
}

#[derive(Debug)]
enum StoreCredential {
    Key {
        owner: Box<Owner>,
        spec: Box<Spec>,
    },
    Permit(Bytes),
    /// The node decides, by its role or by a stored permit.
    Absent,
}

impl StoreHandle {
    /// Uses `--permit`, or else the owner's key if it is at hand.
    pub(super) async fn open(global: &Global, args: &StoreAccessArgs) -> Result<Self, Failure> {
        let permit = args.permit.as_deref().map(parse_permit).transpose()?;
        let client = connect(global).await?;

        let mut owner = None;
        if permit.is_none() {
            owner = key_at_hand(args.key.as_deref());
        }
        let own = owner.as_ref().and_then(|owner| owner.app(&args.app).ok());
        let own = own.map(|own| own.to_string());
        // A short name means the key's own application, if there is one.
        let app = match &own {
            Some(own) if spec_of(&client, own).await.is_some() => own.clone(),
            Some(_) | None => full_name(&client, &args.app).await?,
        };

        let credential = match (permit, owner, spec_of(&client, &app).await) {
            (Some(permit), ..) => StoreCredential::Permit(permit.into()),
            (None, Some(owner), Some(spec)) if own.as_ref() == Some(&app) => StoreCredential::Key {
                owner: Box::new(owner),
                spec: Box::new(spec),
            },
            (None, Some(_), Some(_)) if args.key.is_some() => {
                warn(&format!("--key is not the key of the owner of {app}"));
                StoreCredential::Absent
            }
            (None, ..) => StoreCredential::Absent,
        };
        Ok(Self {
            client,
            app,
            credential,
        })
    }

    /// Errors: also if the owner's key is not at hand.
    pub(super) async fn own(global: &Global, args: &StoreOwnerArgs) -> Result<Self, Failure> {
        let owner = load_owner(args.key.as_deref()).map_err(|mut failure| {
            if args.permit.is_some() {
                failure.message += "; a permit is not enough";
            }
            failure
        })?;
        let client = connect(global).await?;

        let found = owner.find(&client, &args.app).await?;
        Ok(Self {
            client,
            app: found.app,
            credential: StoreCredential::Key {
                owner: Box::new(owner),
                spec: Box::new(found.spec),
            },
        })
    }

    /// Like [`Self::own`], but without a key at hand the node decides: it admits a host's admin.
    pub(super) async fn own_or_host(
        global: &Global,
        args: &StoreOwnerArgs,
    ) -> Result<Self, Failure> {
        if args.key.is_some() || args.permit.is_some() {
            return Self::own(global, args).await;
        }
        let args = StoreAccessArgs {
            app: args.app.clone(),
            key: None,
            permit: None,
        };
        Self::open(global, &args).await
    }

    /// The permit for the next call. The owner's is signed each time, so that it never expires.
    pub(super) fn permit(&self) -> Option<Bytes> {
        match &self.credential {
            StoreCredential::Key { owner, spec } => Some(owner.store_permit(&self.client, spec)),
            StoreCredential::Permit(permit) => Some(permit.clone()),
            StoreCredential::Absent => None,
        }
    }
}

impl Failure {
    /// Converts the error of a call to a store, for which `unavailable` means a timeout.
    pub(super) fn of_store(error: CallError) -> Self {
        let is_late = matches!(&error, CallError::Fault(fault) if fault.code == Code::Unavailable);
        let mut failure = Self::from(error);
        if is_late {
            failure.exit = Exit::TimedOut;
        }
        failure
    }

    /// Like [`Self::of_store`], and says so if the write may yet take effect.
    pub(super) fn of_write(error: CallError) -> Self {
        let is_open = match &error {
            CallError::Fault(fault) => fault.code == Code::Deadline,
            CallError::Lost(_) | CallError::Malformed(_) => true,
            CallError::Connect(_) => false,
        };
        let failure = Self::of_store(error);
        if is_open {
            return failure.help("read before you repeat it: the write may still take effect");
        }
        failure
    }
}

/// Loads the key of a command that only the owner may run.
pub(super) fn load_owner(key: Option<&Path>) -> Result<Owner, Failure> {
    let path = key_or_default(key)?;
    if !path.exists() {
        let message = format!(
            "this needs the owner's key, and {} does not exist",
            path.display()
        );
        return Err(Failure::new(Exit::Denied, message).help("name its file with --key"));
    }
    Owner::load(&path)
}

/// The node may admit the command without a key, so an unusable one is no error.
fn key_at_hand(key: Option<&Path>) -> Option<Owner> {
    let loaded = match key {
        Some(key) => Owner::load(key).map(Some),
        None => Owner::load_default(),
    };
    loaded.unwrap_or_else(|failure| {
        warn(&format!("{}; continuing without it", failure.message));
        None
    })
}

async fn full_name(client: &Client, name: &str) -> Result<String, Failure> {
    let given = AppRef::from_input(name);
    let given = given.map_err(|error| Failure::usage(format!("{name:?}: {error}")))?;

    match retry(SPEC_TIMEOUT, || view_of(client, name)).await {
        Ok(view) => Ok(view.app),
        // The node may show the spec only to other programs.
        Err(_) if given.owner.is_some() => Ok(given.to_string()),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use opus_ipc::Fault;

    use super::*;

    #[test]
    fn codes_of_a_store_have_their_exits() {
        for (code, exit) in [
            (Code::NotFound, Exit::Failed),
            (Code::Exists, Exit::Failed),
            (Code::Denied, Exit::Denied),
            (Code::Quota, Exit::Failed),
            (Code::Unavailable, Exit::TimedOut),
            (Code::Deadline, Exit::TimedOut),
        ] {
            let failure = Failure::of_write(Fault::new(code, "").into());

            assert_eq!(failure.exit, exit, "{code:?}");
            assert_eq!(failure.help.is_some(), code == Code::Deadline, "{code:?}");
        }
    }
}
