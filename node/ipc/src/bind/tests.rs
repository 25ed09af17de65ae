//! Binding on a real file system.

use std::os::unix::net::UnixStream;

use super::*;

fn bound(root: &Path, name: &str) -> Result<Bound, BindError> {
    bind(&root.join(name), &root.join("run/n.sock"), Audience::User)
}

#[test]
fn a_bound_socket_is_the_users_alone_and_answers() {
    let root = tempfile::tempdir().unwrap();
    let bound = bound(root.path(), "d").unwrap();
    let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o777;
    assert_eq!(mode(bound.path()), 0o600);
    assert_eq!(mode(bound.path().parent().unwrap()), 0o700);
    UnixStream::connect(bound.path()).unwrap();
    assert!(!beside(bound.path(), "~").exists());
}

#[test]
fn a_second_node_learns_who_holds_the_data_directory() {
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
fn a_second_node_does_not_take_the_socket_of_a_living_one() {
    let root = tempfile::tempdir().unwrap();
    let first = bound(root.path(), "d").unwrap();
    let error = bound(root.path(), "e").unwrap_err();
    assert!(matches!(error, BindError::Held { .. }), "{error}");
    UnixStream::connect(first.path()).unwrap();
}

#[test]
fn a_socket_left_by_a_killed_node_is_taken_over() {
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
fn the_name_goes_with_the_node_and_the_place_is_free_again() {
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
fn a_directory_open_to_others_is_refused_unless_sticky() {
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
fn a_file_with_the_sockets_name_is_not_overwritten() {
    let root = tempfile::tempdir().unwrap();
    fs::create_dir(root.path().join("run")).unwrap();
    let path = root.path().join("run/n.sock");
    fs::write(&path, "mine").unwrap();
    let error = bound(root.path(), "d").unwrap_err();
    assert!(matches!(error, BindError::Occupied(_)), "{error}");
    assert_eq!(fs::read_to_string(&path).unwrap(), "mine");
}
