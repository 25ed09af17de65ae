//! The owner's key, which signs specs, permits and segments.

use std::path::PathBuf;

use opus_apps::{AppRef, Permit, PermitClaim, PermitRole, Spec};
use opus_core::NodeId;
use opus_keys::{Key, default_owner_key};

use crate::{
    failure::{Exit, Failure},
    node::Event,
};

/// The option of the commands that act as the owner.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The owner's key [default: ~/.config/opus/owner.key]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

/// An event with the key that owns it.
#[derive(Debug)]
pub(crate) struct Owner {
    pub(crate) event: Event,
    pub(crate) key: Key,
}

impl KeyArgs {
    /// Loads the key. Creates a missing one, unless `app` already names an owner.
    pub(crate) fn open(&self, app: &AppRef) -> Result<Owner, Failure> {
        if app.names_owner() {
            return self.load(app);
        }
        let path = self.path()?;
        let (key, is_new) = Key::open(&path).map_err(|error| Failure::failed(error.to_string()))?;
        if is_new {
            let path = path.display();
            tracing::info!(%path, "created the owner's key; a standby needs a copy");
        }
        self.own(app, key)
    }

    /// Loads a key that must exist. Errors: it is unreadable, or `app` has another owner.
    pub(crate) fn load(&self, app: &AppRef) -> Result<Owner, Failure> {
        let key = Key::load(&self.path()?).map_err(|error| {
            Failure::failed(error.to_string()).help("--key with the file that `start` uses")
        })?;
        self.own(app, key)
    }

    /// The option as a shell needs it, with a leading space. Empty for the default key.
    pub(crate) fn option(&self) -> String {
        let Some(path) = self.key.as_ref().map(|path| path.display().to_string()) else {
            return String::new();
        };
        if path
            .chars()
            .all(|letter| letter.is_alphanumeric() || "/._-".contains(letter))
        {
            return format!(" --key {path}");
        }
        format!(" --key '{}'", path.replace('\'', r"'\''"))
    }

    fn path(&self) -> Result<PathBuf, Failure> {
        self.key.clone().or_else(default_owner_key).ok_or_else(|| {
            Failure::usage("there is no home directory for the owner's key").help("add --key FILE")
        })
    }

    fn own(&self, app: &AppRef, key: Key) -> Result<Owner, Failure> {
        let owner = *key.public();
        if !app.matches(&AppRef::new(&app.name, owner)) {
            let message = format!(
                "{app} is not owned by the key in {}",
                self.path()?.display()
            );
            return Err(Failure::new(Exit::Denied, message).help("--key with the owner's key"));
        }
        let name = app.name.clone();
        let event = Event { name, owner };
        Ok(Owner { event, key })
    }
}

impl Owner {
    /// Signs a permit without expiry for `node`, in the application of `spec`.
    pub(crate) fn permit(
        &self,
        spec: &Spec,
        network: &str,
        node: NodeId,
        role: PermitRole,
    ) -> Permit {
        let claim = PermitClaim {
            node,
            role,
            serial: spec.serial(),
            until_s: None,
        };
        Permit::sign(claim, &spec.name, network, self.key.secret())
    }
}
