//! The files and commands of systemd that an installation uses.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use opus_config::BaseDirectories;
use opus_daemon::systemd::{
    DROP_IN, MARK, REACH_UNIT, SYSTEM_UNITS, SYSUSERS, Scope, UNIT, Unit, is_booted,
};

use crate::exit::{Exit, Failure};

/// Directory of the package's unit.
const PACKAGED_UNITS: &str = "/lib/systemd/system";

/// One instance of systemd.
#[derive(Debug)]
pub(super) struct Manager {
    scope: Scope,
    /// Directory in which units are installed.
    dir: PathBuf,
}

impl Manager {
    /// Errors: a user's instance without a home directory.
    pub(super) fn find(scope: Scope) -> Result<Self, Failure> {
        let dir = match scope {
            Scope::System => PathBuf::from(SYSTEM_UNITS),
            Scope::User => {
                // The instance searches by its own variables, which may differ from the shell's.
                let shown = run(Command::new("systemctl").args(["--user", "show-environment"]));
                let shown = shown.unwrap_or_default();
                let mut lines = shown.lines();
                let own = lines.find_map(|line| line.strip_prefix("XDG_CONFIG_HOME=/"));
                let own = own.map(|dir| Path::new("/").join(dir));
                let usual = BaseDirectories::of_process()
                    .home
                    .map(|home| home.join(".config"));
                let config_home = own.or(usual).ok_or_else(no_home)?;
                config_home.join("systemd/user")
            }
        };
        Ok(Self { scope, dir })
    }

    /// Errors: this instance does not run, as in most containers.
    pub(super) fn require_running(&self, foreground: &str) -> Result<(), Failure> {
        if !is_booted() {
            let message = "systemd does not run on this system, so nothing was installed; run the \
                           node in the foreground instead, as a container's command or under \
                           another supervisor";
            let failure = Failure::failed(message);
            return Err(failure.help(format!("opus-node {foreground}")));
        }
        if self.scope == Scope::User && self.systemctl(&["show-environment"]).is_err() {
            let message = "your user's instance of systemd does not answer, so nothing was \
                           installed; log in as this user directly, without su or sudo";
            return Err(Failure::failed(message).help("sudo opus-node service install"));
        }
        Ok(())
    }

    /// Errors: the system's instance, and this process is not root's.
    pub(super) fn require_rights(&self) -> Result<(), Failure> {
        if self.scope == Scope::User || opus_keys::sys::is_root() {
            return Ok(());
        }
        let failure = Failure::new(Exit::Denied, "only root may change a system service");
        Err(failure.help("the same command with sudo, or with --user"))
    }

    /// Errors: the administrator wrote or masked a unit of this name.
    pub(super) fn require_own_unit(&self) -> Result<(), Failure> {
        let path = self.dir.join(UNIT);
        match opus_text::file::read_document(&path) {
            Ok(text) if !text.contains(MARK) => {
                let path = path.display();
                let message = format!("{path} is masked or was not written by this command");
                Err(Failure::failed(message).help(format!("move {path} away")))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Creates the user `opus` and both groups for a system service, unless they exist.
    pub(super) fn create_accounts(&self) -> Result<(), Failure> {
        if self.scope == Scope::System {
            let lines = SYSUSERS.lines().filter(|line| !line.starts_with('#'));
            run(Command::new("systemd-sysusers").arg("--inline").args(lines))?;
        }
        Ok(())
    }

    /// Makes the service's user the owner of a file, or of a directory with all in it.
    pub(super) fn give_to_service(&self, path: &Path) -> Result<(), Failure> {
        if self.scope == Scope::System {
            run(Command::new("chown").args(["-R", "opus:"]).arg(path))?;
        }
        Ok(())
    }

    /// Writes the unit, and returns its path. If the package has the same unit, only a drop-in is
    /// written, so that upgrades of the package still change the unit.
    pub(super) fn write_unit(&self, unit: &Unit) -> Result<PathBuf, Failure> {
        let (own, packaged) = (self.dir.join(UNIT), Path::new(PACKAGED_UNITS).join(UNIT));
        if let Some(drop_in) = unit.drop_in().filter(|_| packaged.exists()) {
            write(&self.dir.join(DROP_IN), &drop_in)?;
            remove(&own)?;
            return Ok(packaged);
        }
        write(&own, &unit.text())?;
        remove(&self.dir.join(DROP_IN))?;
        Ok(own)
    }

    /// Enables the service, and starts or restarts it. Returns when its socket answers.
    pub(super) fn start(&self) -> Result<(), Failure> {
        self.systemctl(&["daemon-reload"])?;
        // The link may still lead to a unit in another directory.
        self.systemctl(&["reenable", UNIT])?;
        self.systemctl(&["restart", UNIT]).map(drop).map_err(|_| {
            let unit = match self.scope {
                Scope::System => "--unit",
                Scope::User => "--user-unit",
            };
            let log = log_of(unit, UNIT);
            let message = format!(
                "the service is installed, but does not start; systemd keeps trying{}",
                log.map_or_default(|log| format!(". Its log:\n{log}"))
            );
            Failure::failed(message).help(format!("journalctl {unit} {UNIT}"))
        })
    }

    /// Writes, enables and starts the unit of `reach on`.
    pub(super) fn start_reach(&self, unit: &str) -> Result<(), Failure> {
        write(&self.dir.join(REACH_UNIT), unit)?;
        self.systemctl(&["daemon-reload"])?;
        self.systemctl(&["enable", REACH_UNIT])?;
        self.systemctl(&["restart", REACH_UNIT]).map(drop)
    }

    /// Stops and removes that unit, if it exists. Its process takes back all that it has changed.
    pub(super) fn remove_reach(&self) -> Result<(), Failure> {
        let unit = self.dir.join(REACH_UNIT);
        if unit.exists() && is_booted() {
            self.systemctl(&["disable", "--now", REACH_UNIT])?;
            // Fails if the unit has not failed.
            drop(self.systemctl(&["reset-failed", REACH_UNIT]));
            remove(&unit)?;
            self.systemctl(&["daemon-reload"])?;
        }
        Ok(())
    }

    /// Stops and disables the service, and removes its files. `false`: it was not installed.
    pub(super) fn remove(&self) -> Result<bool, Failure> {
        self.remove_reach()?;
        // Fails if this instance of systemd is not running.
        let state = self.systemctl(&["show", "--property=ActiveState", "--value", UNIT]);
        let was_active = state.as_ref().is_ok_and(|state| state != "inactive");
        let was_enabled = self.systemctl(&["is-enabled", UNIT]).is_ok();
        if was_active {
            self.systemctl(&["stop", UNIT])?;
            // Fails if the unit has not failed, and is already unloaded.
            drop(self.systemctl(&["reset-failed", UNIT]));
        }
        if was_enabled {
            self.systemctl(&["disable", UNIT])?;
        }
        let drop_in = self.dir.join(DROP_IN);
        let had_files = remove(&self.dir.join(UNIT))? | remove(&drop_in)?;
        // The directory stays if it has the administrator's own drop-ins.
        drop(drop_in.parent().map(fs::remove_dir));
        if state.is_ok() && is_booted() {
            self.systemctl(&["daemon-reload"])?;
        }
        Ok(had_files || was_enabled || was_active)
    }

    pub(super) fn has_unit(&self) -> bool {
        self.dir.join(UNIT).exists()
    }

    /// Whether the service's process has this id.
    pub(super) fn runs(&self, pid: u32) -> bool {
        let shown = self.systemctl(&["show", "--property=MainPID", "--value", UNIT]);
        shown.is_ok_and(|shown| shown == pid.to_string())
    }

    /// The owner's next steps after an installation.
    pub(super) fn advice(&self) -> &'static [&'static str] {
        match self.scope {
            Scope::System => &[
                "to see what it does: sudo opus-node status; to lend less: sudo opus-node limit",
                "to use it without sudo: sudo usermod -aG opus-admin $USER, and log in again",
            ],
            Scope::User => &[
                "to see what it does: opus-node status; to lend less: opus-node limit",
                "to keep it running while you are logged out: loginctl enable-linger",
            ],
        }
    }

    fn systemctl(&self, args: &[&str]) -> Result<String, Failure> {
        let user = (self.scope == Scope::User).then_some("--user");
        run(Command::new("systemctl").args(user).args(args))
    }
}

/// The last lines of a unit's log. A user may have no access to the journal.
pub(super) fn log_of(option: &str, unit: &str) -> Option<String> {
    let mut journal = Command::new("journalctl");
    let log = run(journal.args([option, unit, "--lines=8", "--output=cat", "--quiet"]));
    log.ok().filter(|log| !log.is_empty())
}

pub(super) fn no_home() -> Failure {
    Failure::failed("--user needs a home directory; set HOME")
}

/// The standard output of a command that must succeed.
fn run(command: &mut Command) -> Result<String, Failure> {
    let program = PathBuf::from(command.get_program());
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(Failure::cannot("start", &program))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    let message = format!("{} failed: {}", program.display(), text(&output.stderr));
    Err(Failure::failed(message))
}

/// Replaces a file atomically. It is readable for all, whatever the umask.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let dir = path.parent().expect("units are in a directory");
    let write = || {
        opus_keys::sys::create_dir(dir, 0o755)?;
        opus_keys::replace_file(path, text.as_bytes(), 0o644)?;
        fs::set_permissions(path, opus_keys::sys::permissions(0o644))
    };
    write().map_err(Failure::cannot("write", path))
}

/// Returns whether the file existed.
fn remove(path: &Path) -> Result<bool, Failure> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Failure::cannot("remove", path)(error)),
    }
}
