//! Resolves the path of the node's socket, without I/O.
//!
//! The first rule that applies wins:
//!
//! 1. `--socket` or `OPUS_SOCKET`.
//! 2. `$XDG_RUNTIME_DIR/opus/<network>.sock`, except on macOS.
//! 3. `<data-dir>/run/<network>.sock`.
//!
//! A system service uses `/run/opus/<network>.sock`. A node binds [`Endpoint::user`] or
//! [`Endpoint::system`], and a client tries [`Endpoint::candidates`] in order.

use std::path::{Path, PathBuf};

/// The default network name.
pub const NETWORK: &str = "main";

/// Maximum length of a socket path. `sun_path` holds 108 bytes (104 on macOS) including the
/// terminator, and the node needs one more byte for `<socket>~`.
pub const PATH_MAX: usize = crate::sys::SOCKET_PATH_BYTES - 2;

/// Directory of the system service's sockets.
pub const SYSTEM_DIR: &str = "/run/opus";

/// Maximum length of a network name.
const NETWORK_MAX: usize = 32;

/// The inputs of path resolution. The caller reads them from flags and the environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// `--socket`, else `OPUS_SOCKET`: `/path` or `unix:/path`.
    pub socket: Option<String>,
    /// `XDG_RUNTIME_DIR`; ignored on macOS.
    pub runtime_dir: Option<PathBuf>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// `--network`; [`NETWORK`] when absent.
    pub network: Option<String>,
}

/// An error from resolving the socket path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The path does not fit in a socket address.
    #[error(
        "the socket path {} has {bytes} bytes, at most {PATH_MAX} are possible: \
         choose a shorter one with --socket or OPUS_SOCKET", path.display()
    )]
    TooLong {
        /// The path.
        path: PathBuf,
        /// Its length in bytes.
        bytes: usize,
    },
    /// The network's name would not be a safe file name.
    #[error("invalid network name {0:?}: use 1 to 32 of a-z 0-9 - with --network")]
    Network(String),
    /// An empty path, or a scheme other than `unix:`.
    #[error("the socket {0:?} is neither /path nor unix:/path")]
    Socket(String),
}

impl Endpoint {
    /// Returns the validated network name.
    pub fn network(&self) -> Result<&str, EndpointError> {
        let name = self.network.as_deref().unwrap_or(NETWORK);
        let valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if name.is_empty() || name.len() > NETWORK_MAX || !name.bytes().all(valid) {
            return Err(EndpointError::Network(name.to_owned()));
        }
        Ok(name)
    }

    /// The socket of a user's node.
    pub fn user(&self) -> Result<PathBuf, EndpointError> {
        let network = self.network()?;
        if let Some(given) = self.given()? {
            return Ok(given);
        }
        let runtime_dir = self
            .runtime_dir
            .as_ref()
            .filter(|_| crate::sys::HAS_RUNTIME_DIR);
        let directory = match runtime_dir {
            Some(runtime_dir) => runtime_dir.join("opus"),
            None => self.data_dir.join("run"),
        };
        fitting(directory.join(format!("{network}.sock")))
    }

    /// The socket of the system service.
    pub fn system(&self) -> Result<PathBuf, EndpointError> {
        let network = self.network()?;
        match self.given()? {
            Some(given) => Ok(given),
            None => fitting(Path::new(SYSTEM_DIR).join(format!("{network}.sock"))),
        }
    }

    /// Returns the paths that a client tries: the explicit one, or the user's and then the
    /// system's.
    pub fn candidates(&self) -> Result<Vec<PathBuf>, EndpointError> {
        match self.given()? {
            Some(given) => Ok(vec![given]),
            None => Ok(vec![self.user()?, self.system()?]),
        }
    }

    fn given(&self) -> Result<Option<PathBuf>, EndpointError> {
        let Some(socket) = &self.socket else {
            return Ok(None);
        };
        let path = socket.strip_prefix("unix:").unwrap_or(socket);
        let scheme = path
            .split('/')
            .next()
            .is_some_and(|first| first.contains(':'));
        if path.is_empty() || scheme {
            return Err(EndpointError::Socket(socket.clone()));
        }
        fitting(PathBuf::from(path)).map(Some)
    }
}

fn fitting(path: PathBuf) -> Result<PathBuf, EndpointError> {
    let bytes = path.as_os_str().len();
    if bytes > PATH_MAX {
        return Err(EndpointError::TooLong { path, bytes });
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(socket: Option<&str>, runtime_dir: Option<&str>) -> Endpoint {
        Endpoint {
            socket: socket.map(str::to_owned),
            runtime_dir: runtime_dir.map(PathBuf::from),
            data_dir: PathBuf::from("/d"),
            network: None,
        }
    }

    #[test]
    fn explicit_socket_takes_precedence() {
        for given in ["/a/n.sock", "unix:/a/n.sock"] {
            let endpoint = endpoint(Some(given), Some("/run/user/1"));
            assert_eq!(endpoint.user(), Ok(PathBuf::from("/a/n.sock")));
            assert_eq!(endpoint.candidates(), Ok(vec![PathBuf::from("/a/n.sock")]));
        }
        let relative = endpoint(Some("run/n0.sock"), None).user();
        assert_eq!(relative, Ok(PathBuf::from("run/n0.sock")));
    }

    #[test]
    #[cfg(not(target_os = "macos"))]
    fn prefers_runtime_directory_to_data_directory() {
        let with = endpoint(None, Some("/run/user/1")).user();
        assert_eq!(with, Ok(PathBuf::from("/run/user/1/opus/main.sock")));
    }

    #[test]
    fn client_tries_user_socket_before_system_socket() {
        let mut endpoint = endpoint(None, None);
        endpoint.network = Some("lab-2".to_owned());
        let paths = ["/d/run/lab-2.sock", "/run/opus/lab-2.sock"].map(PathBuf::from);
        assert_eq!(endpoint.candidates(), Ok(paths.to_vec()));
    }

    #[test]
    fn path_length_limit_is_exact() {
        let path = format!("/{}", "a".repeat(PATH_MAX - 1));
        assert_eq!(endpoint(Some(&path), None).user(), Ok(PathBuf::from(&path)));
        let path = format!("{path}a");
        let bytes = PATH_MAX + 1;
        let error = EndpointError::TooLong {
            path: PathBuf::from(&path),
            bytes,
        };
        assert_eq!(endpoint(Some(&path), None).user(), Err(error));
    }

    #[test]
    fn rejects_invalid_names_and_schemes() {
        for name in ["", "Main", "a/b", "..", "a b"] {
            let mut endpoint = endpoint(None, None);
            endpoint.network = Some(name.to_owned());
            assert_eq!(
                endpoint.user(),
                Err(EndpointError::Network(name.to_owned()))
            );
        }
        for socket in ["", "unix:", "tcp:127.0.0.1:1", "http://x/y"] {
            let refused = endpoint(Some(socket), None).user();
            assert_eq!(refused, Err(EndpointError::Socket(socket.to_owned())));
        }
    }
}
