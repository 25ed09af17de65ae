//! Binds the node's socket without races.
//!
//! The node first locks the data directory and the socket. The kernel releases both locks when the
//! process exits, so leftover lock files need no cleanup. The socket is then bound as `<socket>~`,
//! given its permissions, and renamed. A visible socket therefore always accepts clients.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Read},
    os::unix::{
        fs::{
            DirBuilderExt, FileExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown,
        },
        net::UnixListener,
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{FlockOperation, flock},
    process::{getegid, geteuid},
};

use crate::{endpoint::PATH_MAX, serve::Roles};

/// The users that may open the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Only the node's user: directory 0700, socket 0600.
    User,
    /// A system service: directory 0750, socket 0660, both of this group (`opus`). An access
    /// control list gives the group `opus-admin` the same rights.
    System {
        /// The group's id.
        gid: u32,
    },
}

/// A bound socket and its locks. Dropping it removes the socket file.
#[derive(Debug)]
pub struct Bound {
    /// The listener, in blocking mode.
    pub listener: UnixListener,
    path: PathBuf,
    data_dir: PathBuf,
    audience: Audience,
    /// Device and inode of the socket file.
    inode: Option<(u64, u64)>,
    data_lock: File,
    socket_lock: File,
}

/// An error from binding the socket. Other nodes are unaffected.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another process holds the data directory or the socket.
    #[error(
        "{} is in use{}: stop that node, or choose another --data-dir and --socket",
        lock.display(), pid.map_or_default(|pid| format!(" by process {pid}"))
    )]
    Held {
        /// The lock file.
        lock: PathBuf,
        /// Process id of the holder.
        pid: Option<u32>,
    },
    /// The directory is world-writable, so another user could replace the socket.
    #[error(
        "others may write to {}: chmod o-w it, or choose another --socket", directory.display()
    )]
    Exposed {
        /// The socket's directory.
        directory: PathBuf,
    },
    /// The path exists and is not a socket.
    #[error("{} exists and is not a socket: move it, or choose another --socket", .0.display())]
    Occupied(PathBuf),
    /// A system call failed.
    #[error("{what} {}: {error}", path.display())]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The path that it used.
        path: PathBuf,
        /// The underlying error.
        error: io::Error,
    },
}

impl Audience {
    /// Returns the audience of a service whose socket is in `directory`.
    ///
    /// This is the group `opus` if the process runs as root, or if the process or the directory
    /// belongs to that group. Otherwise it is the user alone.
    pub fn of_service(directory: &Path) -> Self {
        let gid = Roles::app_gid();
        let owns = |gid: &u32| {
            geteuid().is_root()
                || getegid().as_raw() == *gid
                || directory.metadata().is_ok_and(|found| found.gid() == *gid)
        };
        gid.filter(owns)
            .map_or(Self::User, |gid| Self::System { gid })
    }
}

impl Bound {
    /// Binds the socket again if its name has disappeared, with its directory and its lock.
    /// Returns whether [`Bound::listener`] is a new one.
    ///
    /// Errors: [`BindError`], for example when another node has taken the name. Try again later.
    pub fn restore(&mut self) -> Result<bool, BindError> {
        // Fails while the data directory is missing, which does not concern the socket.
        drop(keep_locked(
            &mut self.data_lock,
            &self.data_dir.join("lock"),
        ));
        let is_bound = self.has_name();
        if !is_bound {
            prepare(&self.path, self.audience)?;
        }
        let locked = keep_locked(&mut self.socket_lock, &beside(&self.path, ".lock"));
        if is_bound {
            return Ok(false);
        }
        locked?;
        free(&self.path)?;
        self.listener = listen(&self.path, self.audience)?;
        self.inode = inode(&self.path);
        Ok(true)
    }

    fn has_name(&self) -> bool {
        self.inode.is_some() && inode(&self.path) == self.inode
    }

    /// Returns the socket's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a tokio listener. Must be called within a runtime.
    pub fn listener(&self) -> io::Result<tokio::net::UnixListener> {
        let listener = self.listener.try_clone()?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        // Another node may have bound the path after our socket file was deleted.
        if self.has_name()
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::debug!(%error, path = %self.path.display(), "failed to remove the socket");
        }
    }
}

/// Locks `<data_dir>/lock` and `<socket>.lock`, then binds `socket`.
///
/// `socket` is at most [`PATH_MAX`] bytes. Errors: [`BindError`].
pub fn bind(data_dir: &Path, socket: &Path, audience: Audience) -> Result<Bound, BindError> {
    let bytes = socket.as_os_str().len();
    if bytes > PATH_MAX {
        let why = format!(
            "the path has {bytes} bytes, but the limit is {PATH_MAX}; choose a shorter one with \
             --socket"
        );
        let error = io::Error::new(io::ErrorKind::InvalidInput, why);
        return Err(failed("cannot bind", socket)(error));
    }
    directory(data_dir, 0o700, None)?;
    let data_lock = lock(&data_dir.join("lock"))?;
    prepare(socket, audience)?;
    let socket_lock = lock(&beside(socket, ".lock"))?;
    free(socket)?;
    let listener = listen(socket, audience)?;
    Ok(Bound {
        listener,
        path: socket.to_owned(),
        data_dir: data_dir.to_owned(),
        audience,
        inode: inode(socket),
        data_lock,
        socket_lock,
    })
}

/// Creates the socket's directory, and checks that it is safe.
fn prepare(socket: &Path, audience: Audience) -> Result<(), BindError> {
    let parent = match socket.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    };
    match audience {
        Audience::User => directory(parent, 0o700, None)?,
        Audience::System { gid } => {
            directory(parent, 0o750, Some(gid))?;
            admit_admins(parent);
        }
    }
    safe(parent)
}

fn listen(socket: &Path, audience: Audience) -> Result<UnixListener, BindError> {
    let hidden = beside(socket, "~");
    match fs::remove_file(&hidden) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(failed("cannot remove", &hidden)(error));
        }
        _ => {}
    }
    // The umask applies until the mode is set. The role check rejects other users in any case.
    let listener = UnixListener::bind(&hidden).map_err(failed("cannot bind", &hidden))?;
    match audience {
        Audience::User => permit(&hidden, 0o600, None)?,
        Audience::System { gid } => {
            permit(&hidden, 0o660, Some(gid))?;
            admit_admins(&hidden);
        }
    }
    fs::rename(&hidden, socket).map_err(failed("cannot rename to", socket))?;
    Ok(listener)
}

/// Creates the directory and its parents if they are missing.
fn directory(path: &Path, mode: u32, gid: Option<u32>) -> Result<(), BindError> {
    if path.is_dir() {
        return Ok(());
    }
    let created = DirBuilder::new().recursive(true).mode(mode).create(path);
    created.map_err(failed("cannot create", path))?;
    gid.map_or(Ok(()), |gid| permit(path, mode, Some(gid)))
}

/// Sets the mode regardless of the umask, and the group.
fn permit(path: &Path, mode: u32, gid: Option<u32>) -> Result<(), BindError> {
    // The service's system call filter forbids chown, even to the same group.
    if gid.is_some() && gid != path.metadata().ok().map(|found| found.gid()) {
        chown(path, None, gid).map_err(failed("cannot chown", path))?;
    }
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed("cannot chmod", path))
}

/// Gives the group `opus-admin` the rights of the file's group. Where the file system has no
/// access control lists, admins must be members of both groups.
#[cfg(target_os = "linux")]
fn admit_admins(path: &Path) {
    use rustix::fs::{XattrFlags, setxattr};
    let (Some(admins), Ok(metadata)) = (Roles::admin_gid(), path.metadata()) else {
        return;
    };
    let rights = |shift: u32| u16::from((metadata.mode() >> shift).to_le_bytes()[0] & 0o7);
    // Version 2, then tag, rights and id for the owner, the group, a named group, the mask and all
    // others (linux/posix_acl_xattr.h).
    let entries = [
        (0x01_u16, rights(6), u32::MAX),
        (0x04, rights(3), u32::MAX),
        (0x08, rights(3), admins),
        (0x10, rights(3), u32::MAX),
        (0x20, rights(0), u32::MAX),
    ];
    let mut list = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        list.extend(tag.to_le_bytes());
        list.extend(rights.to_le_bytes());
        list.extend(id.to_le_bytes());
    }
    if let Err(error) = setxattr(path, "system.posix_acl_access", &list, XattrFlags::empty()) {
        tracing::debug!(%error, path = %path.display(), "failed to admit the group opus-admin");
    }
}

#[cfg(not(target_os = "linux"))]
fn admit_admins(_: &Path) {
    if Roles::admin_gid().is_some() {
        tracing::warn!("on this system, members of opus-admin must also be members of opus");
    }
}

/// Rejects a world-writable directory unless it is sticky.
fn safe(directory: &Path) -> Result<(), BindError> {
    let mode = fs::metadata(directory)
        .map_err(failed("cannot stat", directory))?
        .mode();
    if mode & 0o002 != 0 && mode & 0o1000 == 0 {
        return Err(BindError::Exposed {
            directory: directory.to_owned(),
        });
    }
    Ok(())
}

/// Checks that the path is unused or a stale socket, which the lock holder may replace.
fn free(socket: &Path) -> Result<(), BindError> {
    match fs::symlink_metadata(socket) {
        Ok(found) if !found.file_type().is_socket() => Err(BindError::Occupied(socket.to_owned())),
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed("cannot stat", socket)(error)),
    }
}

/// Takes a lock that the kernel drops with this process, and writes our pid into it.
fn lock(path: &Path) -> Result<File, BindError> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600);
    let file = options.open(path).map_err(failed("cannot open", path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut holder = String::new();
            let read = (&file).take(16).read_to_string(&mut holder);
            let pid = read.ok().and_then(|_| holder.trim().parse().ok());
            let lock = path.to_owned();
            return Err(BindError::Held { lock, pid });
        }
        Err(errno) => return Err(failed("cannot lock", path)(errno.into())),
    }
    // The note only improves another node's error message, so a full disk must not stop this one.
    let note = format!("{}\n", std::process::id());
    let noted = file.write_all_at(note.as_bytes(), 0);
    drop(noted.and_then(|()| file.set_len(note.len() as u64)));
    Ok(file)
}

/// Takes the lock at `path` again if its file was deleted.
fn keep_locked(held: &mut File, path: &Path) -> Result<(), BindError> {
    let ours = held.metadata().ok().map(|it| (it.dev(), it.ino()));
    if inode(path) != ours {
        *held = lock(path)?;
    }
    Ok(())
}

fn inode(path: &Path) -> Option<(u64, u64)> {
    let metadata = path.symlink_metadata().ok()?;
    Some((metadata.dev(), metadata.ino()))
}

fn beside(socket: &Path, suffix: &str) -> PathBuf {
    let mut path = socket.as_os_str().to_owned();
    path.push(suffix);
    PathBuf::from(path)
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BindError {
    let path = path.to_owned();
    move |error| BindError::Io { what, path, error }
}

#[cfg(test)]
mod tests;
