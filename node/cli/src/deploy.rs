//! `deploy`: makes a folder or a component the next release of a hosted service.

mod allow;
mod earlier;
mod holders;
mod live;
mod options;
mod report;
mod spread;
pub(super) mod warnings;

use std::{collections::BTreeSet, path::PathBuf};

use opus_apps::{
    Access, AppKind, AppRef, Audience, COPIES_MAX, Content, ContentKind, PeerName, Release,
    Rollout, Spec,
};
use opus_content::{Package, UploadError, set_release, upload};
use opus_ipc::{
    client::Client,
    message::{ContentLine, ContentPut},
};

use self::{
    allow::AllowedServer,
    earlier::EarlierState,
    holders::permit_holders,
    live::LiveContent,
    options::{GivenOptions, ReleaseArgs},
};
pub(super) use self::{
    holders::{permit_store_holders, renew_holders},
    spread::Spread,
};
use super::{
    args::Global,
    audience::AudienceArgs,
    connect::{connect, spec_of},
    exit::{Exit, Failure},
    output::{Output, note, warn},
    owner::{OwnedApp, Owner, succeed_retired},
    state::{StoreChange, StoreOptions, StoreWishes, recover_table},
    versions::catch_up,
};

/// Number of skipped paths that are named.
const SKIPPED_MAX: usize = 10;

/// Arguments of `deploy`.
#[derive(Debug, clap::Args)]
pub(super) struct DeployArgs {
    /// Folder of a static site, or file of a wasi:http component
    #[arg(required_unless_present = "rollback")]
    path: Option<PathBuf>,
    /// Name of the service
    #[arg(long)]
    name: String,
    /// Key file of the owner; created if missing
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Number of other nodes that hold the content [default: 2, or as before]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u8).range(..=i64::from(COPIES_MAX)))]
    copies: Option<u8>,
    #[command(flatten)]
    release: ReleaseArgs,
    #[command(flatten)]
    audience: AudienceArgs,
    /// Admit only the owner, until `app access` adds others. A narrow audience stays as it is
    #[arg(long, conflicts_with = "to")]
    private: bool,
    /// Node that may hold the content, or that keeps the store; may be repeated [default: as
    /// before; at first this node with a narrow audience or --state, and else any willing ones]
    #[arg(long, value_name = "PEER", value_delimiter = ',')]
    host: Vec<String>,
    /// Give the component a replicated store, which its hosts can read and forge. Updates keep it
    #[arg(long)]
    state: bool,
    #[command(flatten)]
    store: StoreOptions,
    #[arg(
        help = "Let the component call https://HOST[:PORT]; may be repeated; none clears the \
                  list [default: as before]"
    )]
    #[arg(long, value_name = "URL", value_parser = allow::parse_server)]
    allow: Vec<AllowedServer>,
    /// Return to the previous content
    #[arg(long, conflicts_with_all = ["path", "ReleaseArgs"])]
    rollback: bool,
}

/// A deployment in progress.
struct Deployment<'a> {
    args: &'a DeployArgs,
    spread: Spread<'a>,
    before: EarlierState,
    /// The nodes of `--host`.
    hosts: Vec<PeerName>,
    /// The audience of `--to`.
    users: Option<Audience>,
    /// The servers of `--allow`, if it is given.
    allow: Option<Vec<String>>,
    store: Option<StoreChange<'a>>,
    /// The record of the release's options.
    options: Vec<String>,
}

pub(super) async fn deploy(
    global: &Global,
    args: &DeployArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let allow = allow::list_of(&args.allow)?;
    let given = args.release.read()?;
    let package = args.package(&given)?;
    let client = connect(global).await?;
    let hosts = super::audience::find_grantees(&client, &args.host).await?;
    let users = args.audience.resolve(&client).await?;
    let owner = match package {
        Some(_) => Owner::open(args.key.as_deref())?,
        None => Owner::load(&super::owner::key_or_default(args.key.as_deref())?)?,
    };
    let owner = owner.separate(args.audience.separate);
    let name = owner.app(&args.name)?;

    catch_up(&client, &name.to_string()).await?;
    let mut known = spec_of(&client, &name.to_string()).await;
    let before = EarlierState::read(&client, &name.to_string(), known.clone()).await?;
    let live = LiveContent::find(&client, &name, known.as_ref()).await;
    let (package, options) = match package {
        Some(package) => {
            let (package, options) = live.update(package, &given)?;
            check_site(&package)?;
            (Some(package), options)
        }
        None => (None, live.rollback()?),
    };
    let store = args
        .store_change(&client, &owner, &mut known, &hosts)
        .await?;
    if known.is_none() && !args.rollback {
        owner.check_new_name(&client, &name).await?;
    }

    if package.is_none() {
        before.check_rollback(client.welcome().id)?;
    }
    let release = prepare(&client, &owner, &name.to_string(), package).await?;
    args.check_kind(release.kind)?;
    let spread = Spread {
        client: &client,
        owner: &owner,
        release,
    };
    let deployment = Deployment {
        args,
        spread,
        before,
        hosts,
        users,
        allow,
        store,
        options,
    };

    let mut app = deployment.put_in_force(&name, known.as_ref()).await?;
    let lines = spread.wait(&mut app).await?;
    deployment.undo_if_unserved(&mut app, &lines).await?;
    deployment.complete_store(&mut app).await?;
    warnings::of_ignored_copies(&app.spec, args.copies);
    report::conclude(&spread, &app, &lines, output)
}

fn foreign_service(name: &AppRef) -> Failure {
    let help = format!("choose another name, or first run opus-node app retire {name}");
    Failure::failed(format!("{name} is a service that deploy has not created")).help(help)
}

/// Uploads the package and returns its release. Without one, returns the previous release.
async fn prepare(
    client: &Client,
    owner: &Owner,
    name: &str,
    package: Option<Package>,
) -> Result<Release, Failure> {
    if let Some(package) = package {
        upload(client, name, &package)
            .await
            .map_err(|error| match error {
                UploadError::Package(error) => Failure::failed(error.to_string()),
                UploadError::Node(error) => error.into(),
            })?;
        Ok(package.release)
    } else {
        let known = owner.find(client, name).await?.spec;
        // An empty upload makes this node the origin, which fetches the content if it lacks it.
        client
            .put_content(&ContentPut {
                app: name.to_string(),
                pieces: Vec::new(),
            })
            .await?;
        let previous = known
            .content
            .filter(|_| !known.retired)
            .and_then(|it| it.previous);
        previous.ok_or_else(|| Failure::failed(format!("{name} has no previous content")))
    }
}

impl DeployArgs {
    /// Whether the command line speaks of the store, if there is one.
    fn concerns_store(&self) -> bool {
        self.state || self.has_store_options() || !self.host.is_empty()
    }

    const fn has_store_options(&self) -> bool {
        self.store.staleness.is_some() || self.store.state_max.is_some()
    }

    /// Returns the change of the store, if there is one or `--state` adds one. Puts a dropped table
    /// back into `known`.
    async fn store_change<'a>(
        &self,
        client: &'a Client,
        owner: &'a Owner,
        known: &mut Option<Spec>,
        hosts: &[PeerName],
    ) -> Result<Option<StoreChange<'a>>, Failure> {
        if let Some(known) = known
            && let Err(failure) = recover_table(client, owner, known).await
        {
            if self.state || self.has_store_options() {
                return Err(failure.unchanged());
            }
            warn(&failure.message);
        }

        let live = known.as_ref().filter(|spec| !spec.retired);
        if self.state || live.is_some_and(|spec| spec.state.is_some()) {
            let wishes = StoreWishes::new(hosts, self.store)?;
            StoreChange::new(client, owner, known.as_ref(), wishes).map(Some)
        } else if self.has_store_options() {
            Err(Failure::usage("--staleness and --state-max need --state"))
        } else {
            Ok(None)
        }
    }

    /// Errors: a site gets an option of components.
    fn check_kind(&self, kind: ContentKind) -> Result<(), Failure> {
        let calls_out = self.allow.iter().any(|to| *to != AllowedServer::Nowhere);
        let message = match kind {
            ContentKind::Site if self.state => "--state is for components; a site has no store",
            ContentKind::Site if calls_out => "--allow is for components; a site calls no server",
            ContentKind::Site | ContentKind::Wasm => return Ok(()),
        };
        Err(Failure::usage(message))
    }

    /// Reads the path with the `given` options alone, which needs no node.
    fn package(&self, given: &GivenOptions<'_>) -> Result<Option<Package>, Failure> {
        let Some(path) = &self.path else {
            return Ok(None);
        };

        let package = Package::read(path, given.alone());
        let package = package.map_err(|error| Failure::failed(error.to_string()))?;
        self.check_kind(package.release.kind)?;
        if package.release.kind == ContentKind::Site && !given.alone().env.is_empty() {
            return Err(Failure::usage(
                "--env is for components; a site has no variables",
            ));
        }
        Ok(Some(package))
    }
}

/// Reports the files and rules that have no effect. Errors: `--spa` has no page.
fn check_site(package: &Package) -> Result<(), Failure> {
    let has_index = package.files.iter().any(|file| file.path == "index.html");
    if package.is_spa && !has_index {
        let failure = Failure::usage("--spa needs a folder with index.html");
        return Err(failure.help("add that file, or deploy with --no-spa"));
    } else if package.release.kind == ContentKind::Site && !has_index {
        warn("the folder has no index.html, so the path / answers 404");
    }

    for line in package.overridden_lines.iter().take(SKIPPED_MAX) {
        warn(&format!(
            "_redirects, line {line}: a file has this path, and wins; to redirect, write 301!"
        ));
    }
    for path in package.skipped.iter().take(SKIPPED_MAX) {
        note(&format!(
            "skipped {}: hidden, or not a regular file",
            path.to_string_lossy().escape_debug()
        ));
    }
    if package.skipped.len() > SKIPPED_MAX {
        note(&format!(
            "skipped {} more",
            package.skipped.len() - SKIPPED_MAX
        ));
    }
    Ok(())
}

impl Deployment<'_> {
    /// Deploys the version after `known`.
    async fn put_in_force(&self, name: &AppRef, known: Option<&Spec>) -> Result<OwnedApp, Failure> {
        let Spread { client, owner, .. } = self.spread;
        let live = known.filter(|spec| !spec.retired);
        // A service from `state create` may get a component.
        let is_foreign = |spec: &Spec| spec.content.is_none() && spec.state.is_none();
        if live.is_some_and(|spec| spec.kind == AppKind::Service && is_foreign(spec)) {
            return Err(foreign_service(name));
        }

        let first = self.first_spec(name, known)?;
        let mut next = live.unwrap_or(&first).clone();
        // Another kind is refused below.
        if let Some(store) = &self.store
            && next.kind == AppKind::Service
        {
            next.version = known.map_or(1, |spec| spec.version.saturating_add(1));
            self.describe(&mut next);
            store.prepare(&next).await?;
        }

        let mut app = owner.deploy_unless_deployed(client, first).await?;
        if is_foreign(&app.spec) && live.is_none() {
            return Err(foreign_service(name));
        }
        owner
            .amend(client, &mut app, |spec| self.describe(spec))
            .await?;
        Ok(app)
    }

    /// The spec for the case that the service is new, or retired.
    fn first_spec(&self, name: &AppRef, known: Option<&Spec>) -> Result<Spec, Failure> {
        let mut spec = Spec::new(&name.name, AppKind::Service, 1)
            .map_err(|error| Failure::usage(format!("--{error}")))?;

        // As with `share`, a retired private service stays private. It also keeps its hosts.
        if let Some(private) = known.filter(|spec| spec.is_private()) {
            spec.access.clone_from(&private.access);
            let node = PeerName(self.spread.client.welcome().id);
            let content = set_release(&mut spec, self.spread.release, node, Rollout::Complete);
            if let Some(earlier) = &private.content {
                content.hosts.clone_from(&earlier.hosts);
            }
        }
        self.describe(&mut spec);

        if let Some(retired) = known.filter(|spec| spec.retired) {
            succeed_retired(&mut spec, retired);
            // The holders' permits need the new serial.
            self.describe(&mut spec);
        }
        Ok(spec)
    }

    /// Writes the release and the options into a spec.
    fn describe(&self, spec: &mut Spec) {
        let Spread { client, owner, .. } = self.spread;
        let rollout = self.before.rollout(spec);
        let node = PeerName(client.welcome().id);
        let content = set_release(spec, self.spread.release, node, rollout);
        content.copies = self.args.copies.unwrap_or(content.copies);
        content.options.clone_from(&self.options);
        if let Some(allow) = &self.allow {
            content.allow.clone_from(allow);
        }

        let mut hosts: BTreeSet<_> = self.hosts.iter().map(|host| host.0).collect();
        if hosts.is_empty() && content.copies > 0 {
            hosts.extend(content.hosts.iter().map(|host| host.node));
        }
        if let Some(users) = &self.users {
            spec.set_users(users.clone());
        } else if self.args.private && !spec.is_private() {
            spec.set_users(Audience::OWNER);
        }
        if !self.hosts.is_empty() {
            spec.access.get_or_insert(Access::OWNER_ONLY).serve = Audience::OWNER;
        }

        match &self.store {
            Some(store) => store.describe(spec),
            // Another command has added a store meanwhile.
            None if spec.state.is_some() => permit_store_holders(client, owner, spec),
            None => permit_holders(client, owner, spec, hosts),
        }
    }

    /// Waits for the store. An update of the component alone does not, since hosts may be down.
    async fn complete_store(&self, app: &mut OwnedApp) -> Result<(), Failure> {
        let Some(store) = &self.store else {
            return Ok(());
        };

        let table = app.spec.state.as_deref();
        if self.args.concerns_store() {
            if store.is_under_way(app).await? {
                store.complete(app).await?;
            }
        } else if table.is_some_and(|table| !table.former.is_empty()) {
            warn(&format!(
                "the store's last move is incomplete; complete it with opus-node state create {}",
                app.spec.name
            ));
        }
        Ok(())
    }

    /// Fails if no node can serve the release. Restores the previous one, which replicas would
    /// otherwise lose at their next start.
    async fn undo_if_unserved(
        &self,
        app: &mut OwnedApp,
        lines: &[ContentLine],
    ) -> Result<(), Failure> {
        if lines.iter().any(|it| it.ready) {
            return Ok(());
        }
        let cause = lines.iter().find_map(|it| it.problem.as_deref());
        let cause = cause.unwrap_or("this node is revoked, or has banned it");
        let failure = Failure::failed(format!(
            "no node can serve this release of {}: {cause}",
            app.app
        ));
        let Spread { client, owner, .. } = self.spread;
        let Content { previous, node, .. } = self.spread.content_in_force(app).await?;
        if let Some(previous) = previous {
            owner
                .amend(client, app, |spec| {
                    // Another command may have deployed a good release meanwhile.
                    if spec
                        .content
                        .as_ref()
                        .is_some_and(|content| content.current == self.spread.release)
                    {
                        let content = set_release(spec, previous, node, Rollout::Pending);
                        content.previous = None;
                        if let Some(earlier) = self.before.content_with(previous) {
                            content.options.clone_from(&earlier.options);
                        }
                        // The earlier origin may have the only copy.
                        if let Some(earlier) = self.before.content_with(previous)
                            && self.args.host.is_empty()
                        {
                            content.node = earlier.node;
                            content.hosts.clone_from(&earlier.hosts);
                        }
                        permit_store_holders(client, owner, spec);
                    }
                })
                .await?;
            note("the previous content stays in service");
        }
        Err(failure)
    }
}
