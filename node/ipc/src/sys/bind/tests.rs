//! Binding on a real file system.

use std::os::unix::net::UnixStream;

use super::*;

fn bound(root: &Path, name: &str) -> Result<Bound, BindError> {
    bind(&root.join(name), &root.join("run/n.sock"), Audience::User)
}

#[test]
fn bound_socket_is_private_and_accepts_clients() {
    let root = tempfile::tempdir().unwrap();
    let bound = bound(root.path(), "d").unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!(mode(bound.path()), 0o600);
    assert_eq!(mode(bound.path().parent().unwrap()), 0o700);
    UnixStream::connect(bound.path()).unwrap();
    assert!(!beside(bound.path(), "~").exists());
}

#[test]
fn locked_data_directory_reports_holder_pid() {
    let root = tempfile::tempdir().unwrap();
    let _first = bound(root.path(), "d").unwrap();
    let other = root.path().join("other.sock");
    let error = bind(&root.path().join("d"), &other, Audience::User).unwrap_err();
    let BindError::Held { lock, pid } = &error else {
        panic!("{error}");
    };
    assert_eq!(lock, &root.path().join("d/lock"));
    assert_eq!(*pid, Some(std::process::id()));
    assert!(error.to_string().contains(&std::process::id().to_string()));
}

#[test]
fn second_node_cannot_take_a_live_socket() {
    let root = tempfile::tempdir().unwrap();
    let first = bound(root.path(), "d").unwrap();
    let error = bound(root.path(), "e").unwrap_err();
    assert!(matches!(error, BindError::Held { .. }), "{error}");
    UnixStream::connect(first.path()).unwrap();
}

#[test]
fn replaces_stale_socket() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("run/n.sock");
    fs::create_dir(root.path().join("run")).unwrap();
    drop(UnixListener::bind(&path).unwrap());
    drop(UnixListener::bind(beside(&path, "~")).unwrap());
    assert!(path.exists() && UnixStream::connect(&path).is_err());
    let bound = bound(root.path(), "d").unwrap();
    UnixStream::connect(bound.path()).unwrap();
}

#[test]
fn drop_removes_socket_and_releases_locks() {
    let root = tempfile::tempdir().unwrap();
    let path = bound(root.path(), "d").unwrap().path().to_owned();
    assert!(!path.exists());
    bound(root.path(), "d").unwrap();
}

#[test]
fn restores_a_deleted_name_unless_another_node_has_it() {
    let root = tempfile::tempdir().unwrap();
    let mut first = bound(root.path(), "d").unwrap();
    assert!(!first.restore().unwrap());
    fs::remove_file(first.path()).unwrap();
    assert!(first.restore().unwrap());
    UnixStream::connect(first.path()).unwrap();
    fs::remove_dir_all(root.path().join("run")).unwrap();
    let second = bound(root.path(), "e").unwrap();
    assert!(matches!(first.restore(), Err(BindError::Held { .. })));
    drop(first);
    UnixStream::connect(second.path()).unwrap();
}

#[test]
fn rejects_world_writable_directory_unless_sticky() {
    let root = tempfile::tempdir().unwrap();
    let run = root.path().join("run");
    fs::create_dir(&run).unwrap();
    fs::set_permissions(&run, Permissions::from_mode(0o777)).unwrap();
    let error = bound(root.path(), "d").unwrap_err();
    assert!(matches!(error, BindError::Exposed { .. }), "{error}");
    fs::set_permissions(&run, Permissions::from_mode(0o1777)).unwrap();
    bound(root.path(), "d").unwrap();
}

#[test]
fn keeps_regular_file_at_socket_path() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("run")).unwrap();
    let path = root.path().join("run/n.sock");
    fs::write(&path, "mine").unwrap();
    let error = bound(root.path(), "d").unwrap_err();
    assert!(matches!(error, BindError::Occupied(_)), "{error}");
    assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
}
