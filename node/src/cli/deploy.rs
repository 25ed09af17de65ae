//! `deploy`: makes a folder or a component the next release of a hosted service.

mod earlier;
mod warnings;

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use opus_apps::{
    Access, Allowed, AppKind, COPIES_MAX, Content, ContentKind, HostPermit, PeerName, PermitClaim,
    PermitRole, Release, Rollout, Spec,
};
use opus_content::{Package, PackageOptions, UploadError, set_release, upload};
use opus_core::NodeId;
use opus_ipc::{
    client::Client,
    message::{CONTENT_FEATURE, ContentLine, ContentPut},
};
use opus_runtime::page::words::Unit;
use serde_json::json;
use tokio::time::Instant;

use self::earlier::EarlierState;
use super::{
    args::Global,
    connect::{connect, spec_of},
    exit::{Exit, Failure},
    output::{Output, note, warn},
    owner::{OwnedApp, Owner},
    share::lookup::require_feature,
    versions::catch_up,
};

/// The command gives up after this time without progress. Compiling shows none.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The same while no node lists the holders.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// Time in which the root replaces a holder that has failed, or hears of a new volunteer.
const SHORTFALL_PATIENCE: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Number of skipped paths that are named.
const SKIPPED_MAX: usize = 10;
/// Size of the options that a spec records, bytes. Overflow: dropping the others causes no warning.
const OPTIONS_BYTES_MAX: usize = 1 << 10;

/// Arguments of `deploy`.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags")]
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
    /// Answer unknown paths of a site with index.html
    #[arg(long)]
    spa: bool,
    /// Include names that begin with a dot, except .git, .hg, .svn and .env
    #[arg(long)]
    dotfiles: bool,
    /// Set a variable for a component; every node can read it
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_variable)]
    env: Vec<(String, String)>,
    /// Admit only clients with a permit, and only hosts that this command names
    #[arg(long)]
    private: bool,
    /// Node that may hold a private service [default: the first willing ones]
    #[arg(long, value_name = "PEER")]
    host: Vec<String>,
    /// Return to the previous content
    #[arg(long, conflicts_with_all = ["path", "spa", "env", "dotfiles"])]
    rollback: bool,
}

/// A deployment in progress.
struct Deployment<'a> {
    args: &'a DeployArgs,
    client: Client,
    owner: Owner,
    release: Release,
    before: EarlierState,
    /// The nodes of `--host`.
    hosts: Vec<PeerName>,
    /// Whether it makes the service private without `--host`. An update never adds a host unasked.
    picks_hosts: bool,
}

pub(super) async fn deploy(
    global: &Global,
    args: &DeployArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let package = args.package()?;
    let client = connect(global).await?;
    require_feature(&client, CONTENT_FEATURE)?;
    let hosts = super::identify::find_grantees(&client, &args.host).await?;
    let owner = match package {
        Some(_) => Owner::open(args.key.as_deref())?,
        None => Owner::load(&super::owner::key_or_default(args.key.as_deref())?)?,
    };
    let name = owner.app(&args.name)?;
    let mut spec = Spec::new(&name.name, AppKind::Service, 1)
        .map_err(|error| Failure::usage(format!("--{error}")))?;

    catch_up(&client, &name.to_string()).await?;
    let known = spec_of(&client, &name.to_string()).await;
    let private = known.clone().filter(Spec::is_private);
    if !args.host.is_empty() && !args.private && private.is_none() {
        return Err(Failure::usage("--host needs --private"));
    }
    match &known {
        _ if args.rollback => {}
        Some(known) => warnings::of_dropped_options(known, &args.options()),
        None => warnings::of_namesake(&client, &name).await?,
    }

    let before = EarlierState::read(&client, &name.to_string(), known).await?;
    if package.is_none() {
        before.check_rollback(client.welcome().id)?;
    }
    let release = prepare(&client, &owner, &name.to_string(), package).await?;
    let deployment = Deployment {
        args,
        client,
        owner,
        release,
        before,
        hosts,
        picks_hosts: args.private && args.host.is_empty() && private.is_none(),
    };
    let Deployment { client, owner, .. } = &deployment;
    // As with `share`, a retired private service stays private. It also keeps its hosts.
    if let Some(known) = private {
        spec.access = known.access;
        let hosts = known.content.map(|it| it.hosts).unwrap_or_default();
        set_release(
            &mut spec,
            release,
            PeerName(client.welcome().id),
            Rollout::Complete,
        )
        .hosts = hosts;
    }
    deployment.describe(&mut spec);
    let mut app = owner.deploy_unless_deployed(client, spec).await?;
    if app.spec.content.is_none() {
        let help = format!("choose another name, or first run opus-node app retire {name}");
        return Err(
            Failure::failed(format!("{name} is a service that deploy has not created")).help(help),
        );
    }
    owner
        .amend(client, &mut app, |spec| deployment.describe(spec))
        .await?;
    let lines = deployment.spread(&mut app).await?;
    deployment.undo_if_unserved(&mut app, &lines).await?;
    warnings::of_ignored_rules(client, &app.app).await;
    deployment.conclude(&app, &lines, output)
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
    /// The options that an update must repeat.
    fn options(&self) -> Vec<String> {
        let flags = [("--spa", self.spa), ("--dotfiles", self.dotfiles)].into_iter();
        let flags = flags
            .filter(|&(_, is_set)| is_set)
            .map(|(flag, _)| flag.to_owned());
        let variables: BTreeSet<_> = self
            .env
            .iter()
            .map(|(key, _)| format!("--env {key}"))
            .collect();
        flags.chain(variables).collect()
    }

    fn package(&self) -> Result<Option<Package>, Failure> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        let options = PackageOptions {
            is_spa: self.spa,
            env: self.env.clone(),
            has_dotfiles: self.dotfiles,
        };
        let package = Package::read(path, options).map_err(|it| Failure::failed(it.to_string()))?;
        let is_site = package.release.kind == ContentKind::Site;
        let has_index = package.files.iter().any(|it| it.path == "index.html");
        if is_site && !self.env.is_empty() {
            return Err(Failure::usage(
                "--env is for components; a site has no variables",
            ));
        } else if self.spa && !has_index {
            return Err(Failure::usage("--spa needs a folder with index.html"));
        } else if is_site && !has_index {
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
        Ok(Some(package))
    }
}

impl Deployment<'_> {
    /// Writes the release and the options into a spec.
    fn describe(&self, spec: &mut Spec) {
        let rollout = self.before.rollout(spec);
        let content = set_release(
            spec,
            self.release,
            PeerName(self.client.welcome().id),
            rollout,
        );
        content.copies = self.args.copies.unwrap_or(content.copies);
        if !self.args.rollback {
            content.options = self.args.options();
            while content.options.concat().len() > OPTIONS_BYTES_MAX {
                content.options.pop();
            }
        }

        let mut hosts: BTreeSet<_> = self.hosts.iter().map(|host| host.0).collect();
        if hosts.is_empty() && content.copies > 0 {
            hosts.extend(content.hosts.iter().map(|it| it.node));
        }
        if self.args.private {
            let access = spec.access.get_or_insert(Access::OWNER_ONLY);
            access.serve = Allowed::Owner;
            access.connect = Allowed::Owner;
        }
        self.permit_hosts(spec, hosts);
    }

    /// Lets only `hosts` and this node hold a private service.
    fn permit_hosts(&self, spec: &mut Spec, mut hosts: BTreeSet<NodeId>) {
        let welcome = self.client.welcome();
        hosts.insert(welcome.id);
        let permits = hosts
            .difference(&spec.revoked)
            .filter(|_| spec.is_private())
            .map(|&node| {
                let claim = PermitClaim {
                    node,
                    role: PermitRole::Serve,
                    serial: spec.serial(),
                    until_s: None,
                };
                HostPermit {
                    node,
                    serial: claim.serial,
                    permit: self
                        .owner
                        .sign(claim, &spec.name, &welcome.network)
                        .encode(),
                }
            });
        let permits = permits.collect();
        if let Some(content) = &mut spec.content {
            content.hosts = permits;
        }
    }

    /// Waits until enough nodes hold the release, or no further one can. Returns all nodes.
    async fn spread(&self, app: &mut OwnedApp) -> Result<Vec<ContentLine>, Failure> {
        let mut progress = (Instant::now(), 0);
        let mut shown = Instant::now();
        let mut pending_at = Instant::now();
        let mut heard = Instant::now();
        loop {
            let view = self.client.content(Some(&app.app)).await?;
            let content = self.content_in_force(app).await?;
            let copies = usize::from(content.copies);
            if self.picks_hosts && content.hosts.len() <= copies {
                self.add_hosts(app, &content, &view.lines).await?;
            }
            let others = view.lines.iter().filter(|it| it.role != "owner");
            let ready = others.clone().filter(|it| it.ready).count();
            let is_pending = view.lines.iter().any(|it| {
                let may_host = it
                    .node
                    .parse()
                    .is_ok_and(|PeerName(node)| app.spec.may_be_hosted_by(node));
                let is_awaited = match it.role.as_str() {
                    "owner" => ready == 0,
                    role => may_host && role == "holder",
                };
                is_awaited && !it.ready && it.problem.is_none()
            });
            let is_served = view.lines.iter().any(|it| it.ready);
            let is_outdated = others
                .clone()
                .any(|it| it.running && !it.ready && it.problem.is_none());
            if is_pending || !view.settled {
                pending_at = Instant::now();
            }
            if is_served && ready >= copies && !is_outdated
                || pending_at.elapsed() > SHORTFALL_PATIENCE
            {
                return Ok(view.lines);
            }
            let bytes: u64 = others.map(|it| it.bytes).sum();
            if bytes != progress.1 {
                progress = (Instant::now(), bytes);
            }
            if !view.lines.is_empty() {
                heard = Instant::now();
            }
            if progress.0.elapsed() > STALL_TIMEOUT || heard.elapsed() > SILENCE_TIMEOUT {
                let message = format!("{} is deployed, but its copies make no progress", app.app);
                return Err(Failure::new(Exit::TimedOut, message).help("opus-node status"));
            }
            if shown.elapsed() > PROGRESS_INTERVAL {
                shown = Instant::now();
                let states = super::hosted::progress(&view.lines, self.release);
                note(&format!("{ready} of {copies} copies; {states}"));
            }
        }
    }

    async fn content_in_force(&self, app: &mut OwnedApp) -> Result<Content, Failure> {
        *app = self.owner.find(&self.client, &app.app).await?;
        let content = app
            .spec
            .content
            .as_deref()
            .filter(|it| it.current == self.release && !app.spec.retired);
        content
            .cloned()
            .ok_or_else(|| Failure::failed("another command has replaced this release meanwhile"))
    }

    /// Adds willing nodes to the hosts of a private service.
    async fn add_hosts(
        &self,
        app: &mut OwnedApp,
        content: &Content,
        lines: &[ContentLine],
    ) -> Result<(), Failure> {
        let mut hosts: BTreeSet<_> = content.hosts.iter().map(|it| it.node).collect();
        for name @ PeerName(node) in lines
            .iter()
            .filter(|it| it.problem.is_none())
            .filter_map(|it| it.node.parse().ok())
        {
            if hosts.len() <= content.copies.into()
                && !app.spec.revoked.contains(&node)
                && hosts.insert(node)
            {
                warn(&format!(
                    "{name} hosts this service and can read it; choose the hosts with --host"
                ));
            }
        }
        self.owner
            .amend(&self.client, app, |spec| {
                self.permit_hosts(spec, hosts.clone());
            })
            .await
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
        let Content { previous, node, .. } = self.content_in_force(app).await?;
        if let Some(previous) = previous {
            self.owner
                .amend(&self.client, app, |spec| {
                    // Another command may have deployed a good release meanwhile.
                    if spec
                        .content
                        .as_ref()
                        .is_some_and(|content| content.current == self.release)
                    {
                        let content = set_release(spec, previous, node, Rollout::Pending);
                        content.previous = None;
                        // The earlier origin may have the only copy.
                        if let Some(earlier) = self.before.content_with(previous)
                            && self.args.host.is_empty()
                            && !self.picks_hosts
                        {
                            content.node = earlier.node;
                            content.hosts.clone_from(&earlier.hosts);
                        }
                    }
                })
                .await?;
            note("the previous content stays in service");
        }
        Err(failure)
    }

    fn conclude(
        &self,
        app: &OwnedApp,
        lines: &[ContentLine],
        output: &mut Output,
    ) -> Result<Exit, Failure> {
        let Release {
            kind, files, bytes, ..
        } = self.release;
        let OwnedApp { app: name, spec } = app;
        let copies = spec.content.as_ref().map_or(0, |it| it.copies).into();
        let holders = lines
            .iter()
            .filter(|it| it.ready && it.role != "owner")
            .count();
        for line in lines.iter().filter(|_| holders < usize::max(copies, 1)) {
            if let Some(problem) = &line.problem {
                warn(&format!("{} cannot host it: {problem}", line.node));
            }
        }
        if spec.is_private() && holders < copies {
            warn(&format!(
                "{holders} of {copies} copies exist; name willing nodes with --host"
            ));
        } else if holders == 0 && copies > 0 {
            warn(
                "no other node is willing and able to host it, so this node serves it and must \
                 stay online; volunteers run: opus-node limit --hosting all",
            );
        } else if holders < copies {
            warn(&format!(
                "only {holders} of {copies} copies exist; no further node is willing and able"
            ));
        }
        let document = json!({
            "app": name, "version": spec.version, "kind": kind,
            "files": files, "bytes": bytes, "holders": holders,
        });
        output.done(&document, |to| {
            writeln!(to, "{name}  version {}", spec.version)?;
            writeln!(
                to,
                "  content:      {}, {}, files: {files}",
                kind.name(),
                Unit::Bytes.about(bytes)
            )?;
            let offline = if holders > 0 && copies > 0 {
                ", so this node may go offline"
            } else {
                ""
            };
            writeln!(to, "  holders:      {holders}{offline}")?;
            if spec.is_private() {
                writeln!(
                    to,
                    "  clients:      opus-node forward {name} 8080:80 --permit PERMIT"
                )?;
                return writeln!(
                    to,
                    "  a permit:     {}",
                    self.owner.permit_command(app, "connect")
                );
            }
            writeln!(to, "  at any node:  opus-node forward {name} 8080:80")?;
            writeln!(
                to,
                "  public node:  opus-node gateway add {name} https://example.org"
            )
        })
    }
}

fn parse_variable(text: &str) -> Result<(String, String), &'static str> {
    let pair = text.split_once('=').filter(|(key, _)| !key.is_empty());
    pair.map(|(key, value)| (key.to_owned(), value.to_owned()))
        .ok_or("must have the form KEY=VALUE")
}
