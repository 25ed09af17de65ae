//! `service install` and `service uninstall`.
//!
//! Standard output carries only the unit, so that it can be piped to a file. Everything is
//! validated before the first change, and a repeated installation updates the service.

mod hand_over;
mod installer;
mod manager;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use opus_config::{BaseDirectories, Config, JOINED_FILE, SYSTEM_CONFIG_DIR, Sources};
use opus_daemon::{
    invite::Invite,
    systemd::{self, Scope, Unit, UnitError},
};
use opus_ipc::endpoint::SYSTEM_DIR;
use serde_json::json;

pub(super) use self::installer::Installer;
use self::manager::Manager;
use super::{
    args::{Global, RunArgs},
    exit::{Exit, Failure},
    output::{Output, note, print_error},
    places::{STATE_DIR, is_system_node, view_of},
    sources::{run_flags, sudo_user_directories},
};

/// The options of commands that can install the service instead of running a node.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct ServiceChoice {
    /// Run the node as a system service, and return once it runs; needs root
    #[arg(long)]
    service: bool,
    /// With --service: a service of your own user; needs no root
    #[arg(long, requires = "service")]
    user: bool,
}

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
    refuse_selectors(global)?;
    match &args.action {
        Action::Install(args) => install(args, output),
        Action::Uninstall { user } => uninstall(scope(*user), output),
    }
}

impl ServiceChoice {
    /// `None` without `--service`. `foreground`: the command for a system without systemd.
    pub(super) fn installer(
        self,
        global: &Global,
        foreground: &str,
    ) -> Result<Option<Installer>, Failure> {
        if !self.service {
            return Ok(None);
        }
        refuse_selectors(global)?;
        Installer::new(scope(self.user), foreground).map(Some)
    }

    /// Errors: with `--service`, `run` has a setting, which the service would not get.
    pub(super) fn refuse_settings(self, run: &RunArgs) -> Result<(), Failure> {
        if self.service && !(run_flags(run).is_empty() && run.node.set.is_empty()) {
            return Err(not_for_service("a setting on the command line"));
        }
        Ok(())
    }
}

/// The sources of the system service's settings.
pub(super) fn system_sources() -> Sources {
    sources_of(directories(Scope::System))
}

/// Removes the service of a node that leaves its network, and would otherwise start an open one.
pub(super) fn uninstall_if_node(data_dir: &Path, pid: Option<u32>) -> Result<(), Failure> {
    if !systemd::is_booted() {
        return Ok(());
    }

    let is_system = is_system_node(data_dir);
    let manager = Manager::find(scope(!is_system))?;
    // The members know of the leave by now, so another node's broken settings must not stop it.
    let of_user = view_of(&sources_of(directories(Scope::User))).ok();
    let users_dir = of_user.and_then(|view| view.path(opus_config::keys::DATA_DIR.name));
    let is_stopped_service = manager.has_unit() && users_dir.as_deref() == Some(data_dir);
    if is_system || is_stopped_service || pid.is_some_and(|pid| manager.runs(pid)) {
        manager.require_rights()?;
        manager.require_own_unit()?;
        if manager.remove()? {
            note(&format!("{} is stopped and uninstalled", systemd::UNIT));
        }
    }
    Ok(())
}

/// Lets systemd run the keeper of `reach on` for the node at `socket`, now and at each boot.
pub(super) fn install_reach(socket: &Path) -> Result<(), Failure> {
    let program = this_program()?;
    if let Some(part) = crate::sys::writable_by_others(&program) {
        let (path, part) = (program.display(), part.display());
        let message = format!("{path} would run as root, but another user may change {part}");
        // Older installations of Debian let the group `staff` write to `/usr/local`.
        let help = if program.starts_with("/usr") {
            format!("sudo chown root {part} && sudo chmod go-w {part}")
        } else {
            format!("sudo install {path} /usr/local/bin")
        };
        return Err(Failure::failed(message).help(help));
    }
    let unit = systemd::reach_unit(&program, socket);
    let unit = unit.map_err(|error| Failure::failed(error.to_string()))?;
    Manager::find(Scope::System)?.start_reach(&unit)
}

/// Removes a keeper that does not start, and returns its complaint.
pub(super) fn abandon_reach() -> Failure {
    let log = manager::log_of("--unit", systemd::REACH_UNIT).unwrap_or_default();
    let failure = Failure::failed(format!("names stay off, because this has failed:\n{log}"));
    remove_reach().err().unwrap_or(failure)
}

pub(super) fn remove_reach() -> Result<(), Failure> {
    Manager::find(Scope::System)?.remove_reach()
}

/// The data directory of the user who has called `sudo`.
pub(super) fn data_dir_of_sudo_user() -> Option<PathBuf> {
    let settings = view_of(&sources_of(sudo_user_directories()?)).ok()?;
    settings.path(opus_config::keys::DATA_DIR.name)
}

fn this_program() -> Result<PathBuf, Failure> {
    std::env::current_exe().map_err(Failure::cannot("find", "this program".as_ref()))
}

fn refuse_selectors(global: &Global) -> Result<(), Failure> {
    let given = [
        ("--network", global.network.is_some()),
        ("--socket", global.socket.is_some()),
        ("--data-dir", global.data_dir.is_some()),
        ("--config", global.config.is_some()),
    ];
    let flag = given.iter().find(|(_, is_given)| *is_given);
    flag.map_or(Ok(()), |(flag, _)| Err(not_for_service(flag)))
}

fn not_for_service(what: &str) -> Failure {
    Failure::usage(format!(
        "{what} does not apply to the service, which takes its settings from a code and from \
         {SYSTEM_CONFIG_DIR}/opus.toml (with --user also ~/.config/opus/opus.toml)"
    ))
}

fn install(args: &InstallArgs, output: &mut Output) -> Result<Exit, Failure> {
    let scope = scope(args.user);
    let accept = |code| super::code::accept(code, args.yes);
    let invite = args.code.as_deref().map(accept).transpose()?;
    let config = checked_config(scope, invite.as_ref())?;

    let print = |output: &mut Output, text: &str, file: Option<&Path>| {
        let document = json!({"name": systemd::UNIT, "unit": text, "file": file});
        output.result(&document, |to| to.write_all(text.as_bytes()))?;
        output.flush()
    };
    let text = unit(scope, &config)?.text();
    if args.dry_run {
        print(output, &text, None)?;
        return Ok(Exit::Done);
    }

    let installer = Installer::new(scope, if invite.is_some() { "join CODE" } else { "run" })?;
    installer.adopt_node()?;
    let written = installer.write(invite.as_ref())?;
    print(output, &written.unit, Some(&written.file))?;
    print_error(&format!("the unit is {}", written.file.display()));

    installer.restart()?;
    installer.report(&written.config)?;
    Ok(Exit::Done)
}

/// The configuration that the service will have. Errors: it cannot connect with it.
fn checked_config(scope: Scope, invite: Option<&Invite>) -> Result<Config, Failure> {
    let config = config(directories(scope), invite, &config_dir(scope)?)?;
    if let Some(invite) = invite.filter(|invite| !invite.addresses.is_empty()) {
        super::join::require_shared_key(invite, config.net.psk_file.is_some())?;
    }
    Ok(config)
}

fn config_dir(scope: Scope) -> Result<PathBuf, Failure> {
    match scope {
        Scope::System => Ok(SYSTEM_CONFIG_DIR.into()),
        Scope::User => directories(scope).config_dir().ok_or_else(manager::no_home),
    }
}

/// The files in `directories`, without the variables of this process.
fn sources_of(directories: BaseDirectories) -> Sources {
    Sources {
        files: directories.config_files(),
        directories,
        ..Sources::default()
    }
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
    let program = this_program()?;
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
