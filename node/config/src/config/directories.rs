//! Default locations of files, for a user and for a system service.

use std::path::{Path, PathBuf};

use directories::BaseDirs;

/// The configuration directory of the system.
pub const SYSTEM_CONFIG_DIR: &str = "/etc/opus";

/// The file that `join` writes, next to the configuration file that overrides it.
pub const JOINED_FILE: &str = "joined.toml";

const CONFIG_FILE: &str = "opus.toml";

/// The directories that the environment names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BaseDirectories {
    /// The user's home directory, for `~`.
    pub home: Option<PathBuf>,
    /// Data of the user: `~/.local/share`.
    pub data_home: Option<PathBuf>,
    /// Configuration of the user: `~/.config`.
    pub config_home: Option<PathBuf>,
    /// Sockets of the user's session: `$XDG_RUNTIME_DIR`.
    pub runtime: Option<PathBuf>,
    /// State of a system service, from systemd: `$STATE_DIRECTORY`.
    pub service_state: Option<PathBuf>,
    /// Sockets of a system service, from systemd: `$RUNTIME_DIRECTORY`.
    pub service_runtime: Option<PathBuf>,
}

impl BaseDirectories {
    /// The directories of this process.
    pub fn of_process() -> Self {
        let base = BaseDirs::new();
        let named = |variable| {
            let value = std::env::var_os(variable).filter(|value| !value.is_empty());
            value.map(PathBuf::from)
        };
        // A unit that names several directories gets them as a list.
        let first = |variable| {
            let list: PathBuf = named(variable)?;
            let first = std::env::split_paths(&list).next();
            first.filter(|first| first.is_absolute()).or(Some(list))
        };
        Self {
            home: base.as_ref().map(|base| base.home_dir().to_owned()),
            data_home: base.as_ref().map(|base| base.data_dir().to_owned()),
            config_home: base.as_ref().map(|base| base.config_dir().to_owned()),
            runtime: named("XDG_RUNTIME_DIR"),
            service_state: first("STATE_DIRECTORY"),
            service_runtime: first("RUNTIME_DIRECTORY"),
        }
    }

    /// The data directory of a node of `network`.
    pub fn data_dir(&self, network: &str) -> Option<PathBuf> {
        let of_user = self
            .data_home
            .as_ref()
            .map(|home| home.join("opus").join(network));
        self.service_state.clone().or(of_user)
    }

    /// The socket path of a node of `network` with its state in `data_dir`.
    pub fn socket(&self, network: &str, data_dir: &Path) -> PathBuf {
        if let Some(runtime) = &self.service_runtime {
            return socket_in(runtime, network);
        }
        match &self.runtime {
            Some(runtime) => socket_in(&runtime.join("opus"), network),
            None => socket_in(&data_dir.join("run"), network),
        }
    }

    /// The user's configuration directory.
    pub fn config_dir(&self) -> Option<PathBuf> {
        self.config_home.as_ref().map(|home| home.join("opus"))
    }

    /// The configuration files, in ascending precedence.
    pub fn config_files(&self) -> Vec<PathBuf> {
        let (system, user) = (Path::new(SYSTEM_CONFIG_DIR), self.config_dir());
        let mut files = vec![system.join(CONFIG_FILE)];
        // Two invitations never mix: the key of one network would lock the node out of the other.
        if !user
            .as_ref()
            .is_some_and(|it| it.join(JOINED_FILE).exists())
        {
            files.insert(0, system.join(JOINED_FILE));
        }
        if let Some(user) = user {
            files.extend([user.join(JOINED_FILE), user.join(CONFIG_FILE)]);
        }
        files
    }
}

/// The socket of `network` in a directory.
pub fn socket_in(directory: &Path, network: &str) -> PathBuf {
    directory.join(format!("{network}.sock"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user() -> BaseDirectories {
        BaseDirectories {
            data_home: Some("/home/a/.local/share".into()),
            config_home: Some("/home/a/.config".into()),
            runtime: Some("/run/user/7".into()),
            ..BaseDirectories::default()
        }
    }

    #[test]
    fn user_paths_follow_xdg_directories() {
        let data_dir = user().data_dir("main").unwrap();
        assert_eq!(data_dir, Path::new("/home/a/.local/share/opus/main"));
        let socket = user().socket("main", &data_dir);
        assert_eq!(socket, Path::new("/run/user/7/opus/main.sock"));
    }

    #[test]
    fn socket_falls_back_to_the_data_directory() {
        let directories = BaseDirectories {
            runtime: None,
            ..user()
        };
        let socket = directories.socket("test", Path::new("/data"));
        assert_eq!(socket, Path::new("/data/run/test.sock"));
    }

    #[test]
    fn system_service_uses_systemd_directories() {
        let directories = BaseDirectories {
            service_state: Some("/var/lib/opus".into()),
            service_runtime: Some("/run/opus".into()),
            ..user()
        };
        assert_eq!(
            directories.data_dir("main").unwrap(),
            Path::new("/var/lib/opus")
        );
        let socket = directories.socket("main", Path::new("/var/lib/opus"));
        assert_eq!(socket, Path::new("/run/opus/main.sock"));
    }
}
