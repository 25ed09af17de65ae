//! The owner's key, for subcommands that deploy an application or sign a permit for their node.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use opus_apps::{
    AppKind, AppRef, Audience, Circle, Delivery, Permit, PermitClaim, PermitRole, SignedApp, Spec,
    StateRight, store_name,
};
use opus_config::wall_clock::since_1970;
use opus_ipc::{
    Code,
    client::{CallError, Client},
    message::{AppDeploy, AppUpdate, NameCheck},
};
use opus_keys::{Key, default_owner_key};
use tokio::time::{Instant, sleep};

use super::{
    audience::Population,
    connect::{spec_in, view_of},
    exit::{Exit, Failure},
    output::note,
    versions::{confirm, overruled, try_to_catch_up, unreadable},
};

/// Longest wait for the spec of an application that was deployed through another node.
const SPEC_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Life of the permit that the owner's commands sign for a store.
const STORE_PERMIT_LIFE: Duration = Duration::from_secs(3_600);

/// The key of an owner of applications.
#[derive(Debug)]
pub(super) struct Owner {
    key: Key,
    path: PathBuf,
    /// Whether it may deploy under a name that has another owner.
    is_separate: bool,
}

/// An application of an [`Owner`].
#[derive(Clone, Debug)]
pub(super) struct OwnedApp {
    /// The full name.
    pub(super) app: String,
    /// The spec in force.
    pub(super) spec: Spec,
}

impl Owner {
    /// Loads `key`, or the default key. Creates the file and its directories if they are missing,
    /// for the user alone.
    pub(super) fn open(key: Option<&Path>) -> Result<Self, Failure> {
        let path = key_or_default(key)?;
        let opened = Key::open(&path);
        let (key, is_new) = opened
            .map_err(|error| Failure::from(error).help("choose another key file with --key"))?;
        if is_new {
            note(&format!("created the owner's key {}", path.display()));
        }
        Ok(Self {
            key,
            path,
            is_separate: false,
        })
    }

    /// Like [`Self::open`], but creates no key for a `name` with an owner, which it could not be.
    pub(super) fn for_name(key: Option<&Path>, name: &str) -> Result<Self, Failure> {
        let given = AppRef::from_input(name);
        let given = given.map_err(|error| Failure::usage(format!("{name:?}: {error}")))?;

        if given.names_owner() {
            Self::load(&key_or_default(key)?)
        } else {
            Self::open(key)
        }
    }

    /// Loads a key that must exist.
    pub(super) fn load(key: &Path) -> Result<Self, Failure> {
        Ok(Self {
            key: Key::load(key)?,
            path: key.to_owned(),
            is_separate: false,
        })
    }

    /// Loads the default key, if it exists.
    pub(super) fn load_default() -> Result<Option<Self>, Failure> {
        let path = default_owner_key().filter(|path| path.exists());
        path.map(|path| Self::load(&path)).transpose()
    }

    /// Loads the key of `app`, which has its full name. Errors: the key is missing, or another one.
    pub(super) fn of_app(key: &Path, app: &str) -> Result<Self, Failure> {
        let owner = Self::load(key).map_err(|failure| {
            let message = format!("this needs the key of {app}: {}", failure.message);
            Failure::new(Exit::Denied, message)
                .help("run it where it was deployed, or add --key FILE")
        })?;
        owner.app(app).map(|_| owner)
    }

    /// Returns the default key, if it owns `app`, which has its full name.
    pub(super) fn default_of(app: &str) -> Option<Self> {
        let owner = Self::load_default().ok()??;
        owner.app(app).is_ok().then_some(owner)
    }

    /// Returns the default key and its application, if the node takes `name` for one of those.
    pub(super) async fn find_default(client: &Client, name: &str) -> Option<(Self, OwnedApp)> {
        let owner = Self::load_default().ok()??;
        let full = owner.app(name).ok()?.to_string();
        // The node may resolve a short name to another owner's application.
        if name != full && view_of(client, name).await.ok()?.app != full {
            return None;
        }
        let deployed = owner.find(client, &full).await.ok()?;
        Some((owner, deployed))
    }

    /// Applies `--separate`.
    pub(super) fn separate(self, is_separate: bool) -> Self {
        Self {
            is_separate,
            ..self
        }
    }

    /// Errors: the name of the new `app` is taken in a closed network. An open one reserves none.
    pub(super) async fn check_new_name(
        &self,
        client: &Client,
        app: &AppRef,
    ) -> Result<(), Failure> {
        if self.is_separate {
            return Ok(());
        }
        check_name(client, app).await?;
        Ok(super::deploy::warnings::of_namesake(client, app).await?)
    }

    /// Completes `web` to `web.OWNER`. Errors: the name is invalid, or has another owner.
    pub(super) fn app(&self, name: &str) -> Result<AppRef, Failure> {
        let parsed = AppRef::from_input(name);
        let given = parsed.map_err(|error| Failure::usage(format!("{name:?}: {error}")))?;
        let full = AppRef::new(&given.name, *self.key.public());
        if !given.matches(&full) {
            let message = format!("{given} is not owned by the key in {}", self.path.display());
            return Err(Failure::new(Exit::Denied, message));
        }
        Ok(full)
    }

    /// Deploys `spec`, unless the owner has already deployed an application of its name. Replaces a
    /// retired one.
    ///
    /// Errors: the node refuses, or only one of the two applications is a service.
    pub(super) async fn deploy_unless_deployed(
        &self,
        client: &Client,
        spec: Spec,
    ) -> Result<OwnedApp, Failure> {
        let known = self.look_up(client, &spec.name).await?;
        self.deploy_unless_known(client, spec, known).await
    }

    /// Returns the spec of the owner's application `name`, if the network has one.
    pub(super) async fn look_up(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<Option<Spec>, Failure> {
        let app = self.app(name)?.to_string();
        let known = fetch(client, &app, Duration::ZERO).await?;
        if known.as_ref().is_some_and(|known| !known.retired) {
            return Ok(known);
        }

        // A second version 1 would compete with the one that is still on its way here.
        try_to_catch_up(client, &app).await;
        fetch(client, &app, Duration::ZERO).await
    }

    /// Like [`Self::deploy_unless_deployed`], after [`Self::look_up`].
    pub(super) async fn deploy_unless_known(
        &self,
        client: &Client,
        mut spec: Spec,
        known: Option<Spec>,
    ) -> Result<OwnedApp, Failure> {
        let name = self.app(&spec.name)?;
        let app = name.to_string();
        spec.add_default_delivery();
        if let Some(known) = known.as_ref().filter(|known| !known.retired) {
            return existing(app, known.clone(), spec.kind);
        }
        if let Some(retired) = &known {
            succeed_retired(&mut spec, retired);
        }
        if !self.is_separate {
            check_name(client, &name).await?;
        }

        let signed = self
            .sign_spec(client, &spec)
            .map_err(|failure| Failure::usage(failure.message))?;
        let dry_run = None;
        let deployed = match known {
            Some(_) => client.call(&AppUpdate { signed, dry_run }).await,
            None => client.call(&AppDeploy { signed, dry_run }).await,
        };
        if let Err(error) = deployed {
            // Another command of the same owner may have been faster.
            let known = fetch(client, &app, Duration::ZERO).await?;
            let known = known.filter(|known| !known.retired).ok_or(error)?;
            return existing(app, known, spec.kind);
        }

        match confirm(client, &app, &spec).await {
            None => Ok(OwnedApp { app, spec }),
            Some(rival) if rival.retired || release_of(&rival) != release_of(&spec) => {
                Err(overruled(&app, spec.version))
            }
            Some(rival) => existing(app, rival, spec.kind),
        }
    }

    /// Deploys the next version with `change`, unless that changes nothing. Starts again whenever
    /// another command of the owner was faster.
    pub(super) async fn amend(
        &self,
        client: &Client,
        app: &mut OwnedApp,
        change: impl Fn(&mut Spec),
    ) -> Result<(), Failure> {
        let mut has_caught_up = false;
        loop {
            let mut next = app.spec.clone();
            change(&mut next);
            if next == app.spec {
                return Ok(());
            }
            next.remember_filed(&app.spec);
            next.version = next.version.saturating_add(1);
            if !std::mem::replace(&mut has_caught_up, true) {
                try_to_catch_up(client, &app.app).await;
            }

            let update = AppUpdate {
                signed: self.sign_spec(client, &next)?,
                dry_run: None,
            };
            app.spec = match client.call(&update).await {
                Ok(_) => match confirm(client, &app.app, &next).await {
                    None => next,
                    // Two releases cannot be merged, and the node drops the loser's upload.
                    Some(rival)
                        if next.content != app.spec.content
                            && release_of(&rival) != release_of(&next) =>
                    {
                        return Err(overruled(&app.app, next.version));
                    }
                    Some(rival) => rival,
                },
                Err(error) => {
                    let known = fetch(client, &app.app, Duration::ZERO).await?;
                    known.filter(|known| *known != app.spec).ok_or(error)?
                }
            };
        }
    }

    /// Finds one of the owner's applications. Waits up to 5 s for its spec to reach the node.
    ///
    /// Errors: it is unknown, or has another owner.
    pub(super) async fn find(&self, client: &Client, name: &str) -> Result<OwnedApp, Failure> {
        let app = self.app(name)?.to_string();
        if let Some(spec) = fetch(client, &app, SPEC_TIMEOUT).await? {
            return Ok(OwnedApp { app, spec });
        }
        // The name may belong to another owner, which `app` reports as denied.
        self.app(&view_of(client, name).await?.app)?;
        let message = format!("{name} is not known at this node");
        Err(Failure::failed(message).help("opus-node app list"))
    }

    /// Signs `spec` for the client's network.
    pub(super) fn sign_spec(&self, client: &Client, spec: &Spec) -> Result<Vec<u8>, Failure> {
        let signed = SignedApp::sign(spec, &client.welcome().network, self.key.secret());
        let signed = signed.map_err(|error| Failure::failed(error.to_string()))?;
        Ok(signed.encode())
    }

    /// Gives `app` the audience of `--to`, if that narrows a wide one. Errors: another differs.
    pub(super) async fn restrict(
        &self,
        client: &Client,
        app: &mut OwnedApp,
        asked: &Audience,
    ) -> Result<(), Failure> {
        let narrow = |spec: &mut Spec| {
            if asked.is_narrow() && !spec.users().is_narrow() {
                spec.set_users(asked.clone());
            }
        };
        self.amend(client, app, narrow).await?;
        let population = Population::read(client).await?;
        population.require_same(&app.app, &app.spec, asked)
    }

    /// Signs a permit without expiry for the client's node, as `app.attach` takes it.
    pub(super) fn permit(&self, client: &Client, app: &OwnedApp, role: PermitRole) -> Vec<u8> {
        let welcome = client.welcome();
        let claim = PermitClaim {
            node: welcome.id,
            role,
            serial: app.spec.serial(),
            until_s: None,
        };
        self.sign(claim, &app.spec.name, &welcome.network).encode()
    }

    /// Signs a permit that gives the client's node the owner's rights at the store of `spec`.
    pub(super) fn store_permit(&self, client: &Client, spec: &Spec) -> Bytes {
        let welcome = client.welcome();
        let claim = PermitClaim {
            node: welcome.id,
            role: StateRight::Own.role(),
            serial: spec.serial(),
            until_s: Some((since_1970() + STORE_PERMIT_LIFE).as_secs()),
        };
        let permit = self.sign(claim, &store_name(&spec.name), &welcome.network);
        permit.encode().into()
    }

    /// Signs `claim` for the owner's application `name`.
    pub(super) fn sign(&self, claim: PermitClaim, name: &str, network: &str) -> Permit {
        Permit::sign(claim, name, network, self.key.secret())
    }
}

/// Makes the new `spec` the version after a `retired` one.
pub(super) fn succeed_retired(spec: &mut Spec, retired: &Spec) {
    spec.version = retired.version.saturating_add(1);
    if retired.is_signed() && spec.kind != AppKind::Service {
        let default = Delivery::default_for(spec.class());
        spec.delivery.get_or_insert(default).signed = true;
    }

    // It stays narrow, unless the user has chosen an audience.
    let is_default = matches!(spec.users().circle, Circle::Omitted | Circle::Any);
    if is_default && retired.users().is_narrow() {
        spec.set_users(retired.users().clone());
    }

    // Permits from before the retirement must not become valid again.
    if !retired.revoked.is_empty() {
        spec.access.get_or_insert_default();
    }
    if let Some(access) = &mut spec.access {
        access.serial = retired.serial().saturating_add(1);
        spec.revoked.clone_from(&retired.revoked);
    }
}

/// Errors: in a closed network, the short name of the new `app` would not mean that application.
pub(super) async fn check_name(client: &Client, app: &AppRef) -> Result<(), Failure> {
    let check = NameCheck {
        app: app.to_string(),
    };
    let Some(taken) = client.call(&check).await?.taken else {
        return Ok(());
    };

    Err(Failure::new(Exit::Denied, taken).unchanged().help(
        "choose another name, or pass that key with --key; --separate makes a namesake that only \
         its full name reaches",
    ))
}

/// Parses the value of `--permit`.
pub(super) fn parse_permit(text: &str) -> Result<Vec<u8>, Failure> {
    let permit = text.parse::<Permit>().map_err(|error| {
        Failure::usage(format!("--permit: {error}")).help("opus-node app permit --help")
    })?;
    Ok(permit.encode())
}

/// The file of `--key`, or the default one.
pub(super) fn key_or_default(key: Option<&Path>) -> Result<PathBuf, Failure> {
    key.map(Path::to_owned)
        .or_else(default_owner_key)
        .ok_or_else(|| {
            Failure::usage("there is no home directory for the owner's key").help("add --key FILE")
        })
}

/// Returns the spec in force, or `None` if the node does not know `app` within `patience`.
async fn fetch(client: &Client, app: &str, patience: Duration) -> Result<Option<Spec>, Failure> {
    let deadline = Instant::now() + patience;
    loop {
        match view_of(client, app).await {
            Ok(view) => return spec_in(&view).map(Some).map_err(unreadable),
            Err(CallError::Fault(fault)) if fault.code == Code::NotFound => {}
            Err(error) => return Err(error.into()),
        }
        if Instant::now() >= deadline {
            return Ok(None);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn release_of(spec: &Spec) -> Option<opus_apps::Release> {
    spec.content.as_ref().map(|content| content.current)
}

/// Accepts a deployed application in place of a new one of kind `wanted`.
fn existing(app: String, spec: Spec, wanted: AppKind) -> Result<OwnedApp, Failure> {
    if (spec.kind == AppKind::Service) != (wanted == AppKind::Service) {
        let (kind, wanted) = (spec.kind.name(), wanted.name());
        let message = format!("{app} is deployed with kind {kind}, but this needs kind {wanted}");
        return Err(Failure::failed(message).help("choose another name"));
    }
    Ok(OwnedApp { app, spec })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn creates_a_private_key_once() {
        let home = tempfile::tempdir().unwrap();
        let key = home.path().join("opus/owner.key");
        let web = Owner::open(Some(&key)).unwrap().app("web").unwrap();
        for path in [key.as_path(), key.parent().unwrap()] {
            assert_eq!(path.metadata().unwrap().mode() & 0o077, 0, "{path:?}");
        }
        let again = Owner::open(Some(&key)).unwrap();
        assert_eq!(again.app(&web.to_string()), Ok(web));
        let foreign = AppRef::new("web", [1; 32]).to_string();
        assert_eq!(again.app(&foreign).unwrap_err().exit, Exit::Denied);
    }
}
