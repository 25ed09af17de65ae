//! `service install` and `service uninstall`.
//!
//! Standard output carries only the unit, so that it can be piped to a file. Everything is
//! validated before the first change, and a repeated installation updates the service.

mod manager;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, Subcommand};
use opus_config::{BaseDirectories, Config, JOINED_FILE, SYSTEM_CONFIG_DIR, Sources};
use opus_ipc::{
    client::Client,
    endpoint::SYSTEM_DIR,
    message::{NodeStatus, Status, Verdict},
};
use serde_json::json;

use self::manager::Manager;
use super::{
    args::Global,
    executor::blocking,
    exit::{Exit, Failure},
    output::{Output, print_error},
};
use crate::{
    invite::{Access, Invite, InviteLock},
    systemd::{self, Scope, Unit, UnitError},
};

/// The system service's data directory, `StateDirectory` in its unit.
const STATE_DIR: &str = "/var/lib/opus";

/// Checks of the new node, half a second apart, until it has a peer.
const STATUS_CHECKS: u32 = 30;

/// Options of `service`.
#[derive(Debug, Args)]
pub(super) struct ServiceArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Install the node as a service of systemd, start it, and print its unit
    Install(InstallArgs),
    /// Stop the service and remove its unit; the identity and the settings stay
    Uninstall {
        /// Remove your own service instead of the system's
        #[arg(long)]
        user: bool,
    },
}

#[derive(Debug, Args)]
struct InstallArgs {
    /// Join the network of this code, from `opus-node invite`
    code: Option<String>,
    /// Install a service of your own user; needs no root
    #[arg(long)]
    user: bool,
    /// Only print the unit
    #[arg(long)]
    dry_run: bool,
    /// Accept the code's proposals without asking
    #[arg(long, short)]
    yes: bool,
}

/// Installs or removes the service.
pub(super) fn service(
    global: &Global,
    args: &ServiceArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let given = [
        ("--network", global.network.is_some()),
        ("--socket", global.socket.is_some()),
        ("--data-dir", global.data_dir.is_some()),
        ("--config", global.config.is_some()),
    ];
    if let Some((flag, _)) = given.iter().find(|(_, is_given)| *is_given) {
        return Err(Failure::usage(format!(
            "{flag} does not apply to the service, which takes its settings from a code and from \
             {SYSTEM_CONFIG_DIR}/opus.toml (with --user also ~/.config/opus/opus.toml)"
        )));
    }
    match &args.action {
        Action::Install(args) => install(args, output),
        Action::Uninstall { user } => uninstall(scope(*user), output),
    }
}

fn install(args: &InstallArgs, output: &mut Output) -> Result<Exit, Failure> {
    let scope = scope(args.user);
    let directories = directories(scope);
    let config_dir = match scope {
        Scope::System => PathBuf::from(SYSTEM_CONFIG_DIR),
        Scope::User => directories.config_dir().ok_or_else(manager::no_home)?,
    };
    let accept = |code| super::invite::accept(code, args.yes);
    let invite = args.code.as_deref().map(accept).transpose()?;
    let config = config(directories, invite.as_ref(), &config_dir)?;
    let needs_key = invite
        .as_ref()
        .is_some_and(|it| it.access == Access::Private);
    if needs_key && config.net.psk_file.is_none() {
        super::output::warn(
            "the network is private, and the code has no key, so the node cannot connect; set \
             psk_file, or ask for a code from `opus-node invite --with-key`",
        );
    }
    let unit = unit(scope, &config)?;
    let text = unit.text();
    let print = |output: &mut Output, file: Option<&Path>| {
        let document = json!({"name": systemd::UNIT, "unit": text, "file": file});
        output.result(&document, |to| to.write_all(text.as_bytes()))?;
        output.flush()
    };
    if args.dry_run {
        print(output, None)?;
        return Ok(Exit::Done);
    }
    let manager = Manager::find(scope)?;
    manager.require_running(args.code.is_some())?;
    manager.require_rights()?;
    manager.require_own_unit()?;
    if scope == Scope::System {
        // The service and all clients read the new directories, whatever root's umask.
        crate::sys::let_all_read_new_files();
    }
    manager.create_accounts()?;
    if let Some(invite) = &invite {
        let _lock =
            InviteLock::acquire(&config_dir).map_err(Failure::cannot("lock", &config_dir))?;
        // A user's data directory depends on the network.
        if let Ok(old) = self::config(self::directories(scope), None, &config_dir) {
            super::join::keep_limits(&old.data_dir, &config.data_dir)?;
        }
        let stored = invite.store(&config_dir)?;
        for secret in stored.key.iter().chain(&stored.ticket) {
            manager.give_to_service(secret)?;
        }
        if let Some(key) = stored.removed_key {
            let key = key.display();
            print_error(&format!("removed {key}, the key of the previous network"));
        }
    }
    let file = manager.write_unit(&unit)?;
    print(output, Some(&file))?;
    print_error(&format!("the unit is {}", file.display()));
    manager.start()?;
    blocking(async {
        report(&config).await;
        Ok(Exit::Done)
    })?;
    manager.advice().iter().for_each(|line| print_error(line));
    Ok(Exit::Done)
}

fn uninstall(scope: Scope, output: &mut Output) -> Result<Exit, Failure> {
    let manager = Manager::find(scope)?;
    manager.require_rights()?;
    manager.require_own_unit()?;
    let removed = manager.remove()?;
    // A broken configuration must not prevent the removal.
    let data_dir = config(directories(scope), None, Path::new("")).ok();
    let data_dir = data_dir.map(|config| config.data_dir);
    output.done(&json!({"removed": removed, "data_dir": data_dir}), |to| {
        if !removed {
            return writeln!(to, "{} is not installed", systemd::UNIT);
        }
        writeln!(to, "{} is stopped and uninstalled", systemd::UNIT)?;
        let mut dirs = data_dir.iter();
        dirs.try_for_each(|dir| writeln!(to, "the identity stays in {}", dir.display()))
    })
}

fn unit(scope: Scope, config: &Config) -> Result<Unit, Failure> {
    let refused = |error: UnitError| Failure::failed(error.to_string());
    let program =
        std::env::current_exe().map_err(Failure::cannot("find", "this program".as_ref()))?;
    let mut unit = Unit::new(scope, &program, systemd::memory_bytes(config)).map_err(refused)?;
    // The user's instance of systemd lacks the shell's variables, and would find another identity.
    for variable in ["XDG_CONFIG_HOME", "XDG_DATA_HOME"] {
        let dir = std::env::var_os(variable).map(PathBuf::from);
        if let Some(dir) = dir.filter(|dir| scope == Scope::User && dir.is_absolute()) {
            unit.set_directory(variable, &dir).map_err(refused)?;
        }
    }
    Ok(unit)
}

const fn scope(user: bool) -> Scope {
    if user { Scope::User } else { Scope::System }
}

/// The directories that the service will have.
fn directories(scope: Scope) -> BaseDirectories {
    match scope {
        Scope::System => BaseDirectories {
            home: Some(STATE_DIR.into()),
            service_state: Some(STATE_DIR.into()),
            service_runtime: Some(SYSTEM_DIR.into()),
            ..BaseDirectories::default()
        },
        Scope::User => BaseDirectories {
            service_state: None,
            service_runtime: None,
            ..BaseDirectories::of_process()
        },
    }
}

/// The configuration that the service will have, once `invite` is stored in `dir`. The variables
/// of this process do not count: the service does not inherit them.
fn config(
    directories: BaseDirectories,
    invite: Option<&Invite>,
    dir: &Path,
) -> Result<Config, Failure> {
    let mut files = directories.config_files();
    let mut joined = None;
    if let Some(invite) = invite {
        let unwritten = || Failure::cannot("write", "a temporary file".as_ref());
        let file = joined.insert(tempfile::NamedTempFile::new().map_err(unwritten())?);
        std::fs::write(file.path(), invite.to_toml(dir)).map_err(unwritten())?;
        let own = dir.join(JOINED_FILE);
        files.retain(|path| *path == own || !path.ends_with(JOINED_FILE));
        for path in files.iter_mut().filter(|path| **path == own) {
            file.path().clone_into(path);
        }
    }
    let sources = Sources {
        directories,
        files,
        ..Sources::default()
    };
    Ok(Config::load(&sources)?.0)
}

/// Reports the verdict of the new node. Waits for its first peer, if it has nodes to dial.
async fn report(config: &Config) {
    let mut checks = tokio::time::interval(Duration::from_millis(500));
    let mut last: Option<Status> = None;
    for _ in 0..STATUS_CHECKS {
        checks.tick().await;
        let ask = async {
            let client = Client::connect(std::slice::from_ref(&config.socket), "opus-node");
            client.await.ok()?.call(&NodeStatus {}).await.ok()
        };
        let answer = tokio::time::timeout(Duration::from_secs(5), ask).await;
        last = answer.ok().flatten();
        let is_settled = |status: &Status| {
            config.net.bootstrap.is_empty() || (status.peers > 0 && status.verdict == Verdict::Ok)
        };
        if last.as_ref().is_none_or(is_settled) {
            break;
        }
    }
    let Some(status) = last else {
        let socket = config.socket.display();
        return print_error(&format!(
            "the service runs, but does not answer at {socket}"
        ));
    };
    let (network, peers) = (&status.network, status.peers);
    let page = status.page.map(|url| format!("; its page is {url}"));
    print_error(&match status.cause {
        Some(cause) => format!("the service runs, but: {cause}\n  try: opus-node doctor"),
        None => format!(
            "the service is ok: network {network}, connected peers: {peers}{}",
            page.unwrap_or_default()
        ),
    });
}
