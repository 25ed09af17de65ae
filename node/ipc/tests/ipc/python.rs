//! Runs the Python example against the dispatcher, and checks the vectors from Python.

use std::{path::Path, sync::atomic::Ordering};

use bytes::Bytes;
use opus_ipc::{
    bind::{Audience, bind},
    serve::Roles,
};
use tokio::process::Command;

use crate::desk::server;

/// Runs `python3`, and returns its success and output.
async fn python(script: &str, args: &[&str], socket: &Path) -> (bool, String) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new("python3");
    command
        .arg(root.join(script))
        .args(args)
        .env("OPUS_SOCKET", socket);
    command
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .kill_on_drop(true);
    let output = command.output().await.unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    let said = text(output.stdout) + &text(output.stderr);
    (output.status.success(), said)
}

#[tokio::test]
#[ignore = "needs cbor2"]
async fn the_python_example_sees_the_status_and_receives_frames() {
    let root = tempfile::tempdir().unwrap();
    let socket = root.path().join("n.sock");
    let bound = bind(&root.path().join("data"), &socket, Audience::User).unwrap();
    let (desk, server) = server();
    *desk.payload.lock().unwrap() = Bytes::from_static(b"tick");
    desk.frames.store(200, Ordering::Relaxed);
    let listener = bound.listener().unwrap();
    let serving = server.clone();
    let task = tokio::spawn(async move {
        serving.accept(listener, Roles::of_this_machine()).await;
    });
    let (ok, said) = python("examples/hello.py", &["ticker"], &socket).await;
    assert!(ok, "{said}");
    let lines: Vec<_> = said.lines().collect();
    assert_eq!(
        lines[..2],
        ["welcome admin", "ok 12D3KooWtest with 3 peers"]
    );
    assert_eq!(lines.len(), 202, "{said}");
    assert_eq!(lines[201], "09090909 200 0 b'tick'");
    task.abort();
}

#[tokio::test]
#[ignore = "needs cbor2"]
async fn python_reads_and_writes_the_vectors_alike() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/vectors");
    let (ok, said) = python("tests/python/vectors.py", &[folder], Path::new("")).await;
    assert!(ok && said.contains("vectors"), "{said}");
}
