//! The text of the unit. The package's file is the template, so both always agree.

use std::{
    fmt::Write as _,
    path::{Component, Path, PathBuf},
};

use super::Scope;

/// The users and groups of the system service, in the format of `systemd-sysusers`.
pub const SYSUSERS: &str = include_str!("../../../package/opus-node.sysusers");

const TEMPLATE: &str = include_str!("../../../package/opus-node.service");

/// The unit of `reach on`, its template, and the socket in that.
pub const REACH_UNIT: &str = "opus-reach.service";
const REACH_TEMPLATE: &str = include_str!("../../../package/opus-reach.service");
const PACKAGED_SOCKET: &str = "/run/opus/opus.sock";

/// The program in the templates.
const PACKAGED_PROGRAM: &str = "/usr/bin/opus-node";

/// `MemoryMax` in the template.
const PACKAGED_MEMORY: &str = "MemoryMax=640M\n";

/// Start of the settings that need the system's instance of systemd. They end at `[Install]`.
const SYSTEM_ONLY: &str = "# System service only\n";

/// Top-level directories that `ProtectHome` and `PrivateTmp` hide, completely or in part.
const HIDDEN: [&str; 5] = ["home", "root", "run", "tmp", "var"];

/// A unit for one installation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    scope: Scope,
    program: String,
    /// `None`: no ceiling.
    memory_max_mib: Option<u64>,
    /// Lines that set variables.
    environment: String,
}

/// A path cannot appear in a unit.
#[derive(Debug, thiserror::Error)]
#[error(
    "a unit cannot contain {}: the path must be absolute, and without quotes, backslashes, $ and \
     :; use another directory, such as /usr/local/bin for the program", .0.display()
)]
pub struct UnitError(PathBuf);

impl Unit {
    /// The unit that runs `program`. `memory_bytes`: see [`super::memory_bytes`].
    ///
    /// Errors: [`UnitError`].
    pub fn new(scope: Scope, program: &Path, memory_bytes: u64) -> Result<Self, UnitError> {
        let max = memory_bytes.checked_add(memory_bytes / 4);
        Ok(Self {
            scope,
            program: checked(program)?.to_owned(),
            environment: String::new(),
            memory_max_mib: max.map(|bytes| bytes.div_ceil(1 << 20)),
        })
    }

    /// Sets a variable of a user's service to a directory.
    ///
    /// Errors: [`UnitError`].
    pub fn set_directory(&mut self, variable: &str, dir: &Path) -> Result<(), UnitError> {
        let assignment = quoted(&format!("{variable}={}", checked(dir)?));
        self.environment.extend(["Environment=", &assignment, "\n"]);
        Ok(())
    }

    /// The complete unit.
    pub fn text(&self) -> String {
        let text = TEMPLATE
            .replace(PACKAGED_MEMORY, &self.memory_line())
            .replace(PACKAGED_PROGRAM, &quoted(&self.program));
        match self.scope {
            Scope::System => text.replace("ProtectHome=yes\n", &self.visibility()),
            // Without directories of its own, the service is the node that `opus-node run` starts.
            Scope::User => {
                let (common, _) = text.split_once(SYSTEM_ONLY).expect("the template has it");
                let lines = common.split_inclusive('\n');
                let common: String = lines.filter(|it| !it.contains("network-online")).collect();
                let (common, environment) = (common.trim_end(), &self.environment);
                format!("{common}\n{environment}\n[Install]\nWantedBy=default.target\n")
            }
        }
    }

    /// A drop-in that turns the package's unit into this one, if only the memory differs.
    pub fn drop_in(&self) -> Option<String> {
        let is_packaged = self.scope == Scope::System && self.program == PACKAGED_PROGRAM;
        is_packaged.then(|| {
            let memory = self.memory_line();
            format!("# Written by `opus-node service install`.\n[Service]\n{memory}")
        })
    }

    fn memory_line(&self) -> String {
        match self.memory_max_mib {
            Some(mib) => format!("MemoryMax={mib}M\n"),
            None => "MemoryMax=infinity\n".to_owned(),
        }
    }

    /// Hides home directories, except for the programs if they are in one.
    fn visibility(&self) -> String {
        let program = Path::new(&self.program);
        let top = program.components().nth(1);
        if !HIDDEN
            .iter()
            .any(|dir| top == Some(Component::Normal(dir.as_ref())))
        {
            return "ProtectHome=yes\n".to_owned();
        }
        let host = program.with_file_name("opus-apphost");
        let mut lines = "ProtectHome=tmpfs\n".to_owned();
        // The dash makes the host of WebAssembly optional.
        for path in [self.program.clone(), format!("-{}", host.display())] {
            writeln!(lines, "BindReadOnlyPaths={}", quoted(&path)).expect("a string accepts text");
        }
        lines
    }
}

/// The unit in which `program` keeps the device and the names of the node at `socket`.
pub fn reach_unit(program: &Path, socket: &Path) -> Result<String, UnitError> {
    let text = REACH_TEMPLATE.replace(PACKAGED_SOCKET, &quoted(checked(socket)?));
    Ok(text.replacen(PACKAGED_PROGRAM, &quoted(checked(program)?), 1))
}

fn checked(path: &Path) -> Result<&str, UnitError> {
    let is_special = |c: char| c.is_control() || "\"'\\$:".contains(c);
    let text = path
        .to_str()
        .filter(|text| path.is_absolute() && !text.contains(is_special));
    text.ok_or_else(|| UnitError(path.to_owned()))
}

/// A path as one word of a unit.
fn quoted(path: &str) -> String {
    let path = path.replace('%', "%%");
    if path.contains(' ') {
        format!("\"{path}\"")
    } else {
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(scope: Scope, program: &str, memory_bytes: u64) -> String {
        Unit::new(scope, program.as_ref(), memory_bytes)
            .unwrap()
            .text()
    }

    #[test]
    fn packaged_unit_is_the_unit_for_the_default_limit() {
        assert_eq!(text(Scope::System, PACKAGED_PROGRAM, 512 << 20), TEMPLATE);
        assert!(text(Scope::System, PACKAGED_PROGRAM, 2 << 30).contains("\nMemoryMax=2560M\n"));
        assert!(text(Scope::User, PACKAGED_PROGRAM, u64::MAX).contains("\nMemoryMax=infinity\n"));
    }

    #[test]
    fn hidden_program_is_quoted_and_made_visible() {
        let unit = text(Scope::System, "/var/a b/5%/opus-node", 1 << 30);
        assert!(unit.contains("\nExecStart=\"/var/a b/5%%/opus-node\" run\n"));
        assert!(unit.contains("\nBindReadOnlyPaths=\"/var/a b/5%%/opus-node\"\n"));
        for path in ["/a\nUser=root", "/a\"b", "/$HOME/a", "a"] {
            assert!(
                Unit::new(Scope::System, path.as_ref(), 1).is_err(),
                "{path}"
            );
        }
    }
}
