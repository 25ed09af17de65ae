//! Compiles and serves `guest.wat` with the binary, without a node.

#![cfg(test)]

use std::{fs, net::TcpListener, os::fd::OwnedFd, path::Path, process::Stdio, time::Duration};

use futures::future::join_all;
use opus_content::{Package, PieceDir};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
    time::timeout,
};

const GUEST: &str = include_str!("guest.wat");
const PROGRAM: &str = env!("CARGO_BIN_EXE_opus-apphost");

/// Returns the digest of the manifest, or the compiler's message.
async fn compile(home: &Path, text: &str) -> Result<String, String> {
    fs::write(home.join("app.wasm"), wat::parse_str(text).unwrap()).unwrap();
    let package = Package::read(&home.join("app.wasm"), false, Vec::new()).unwrap();
    let dir = PieceDir::new(home);
    let digest = dir.import(&package).unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["--compile", ".", &digest.to_string()]);
    let output = command.current_dir(home).output().await.unwrap();
    let compiled = dir.compiled(&dir.manifest(&digest).unwrap());
    match fs::rename(home.join("compiled"), compiled) {
        Ok(()) => Ok(digest.to_string()),
        Err(_) => Err(String::from_utf8(output.stderr).unwrap()),
    }
}

#[tokio::test]
async fn compiler_names_what_a_component_lacks() {
    let home = tempfile::tempdir().unwrap();
    for (name, cause) in [
        ("\"handle\"", "must export wasi:http"),
        ("\"get-stdout\"", "`shell`"),
    ] {
        let text = GUEST.replace(name, "\"shell\"");
        let error = compile(home.path(), &text).await.unwrap_err();
        assert!(
            error.contains(cause) && error.lines().count() == 1,
            "{error}"
        );
    }
}

#[tokio::test]
async fn failing_guests_leave_other_requests_unharmed() {
    let home = tempfile::tempdir().unwrap();
    let digest = compile(home.path(), GUEST).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["--http", ".", &digest.unwrap()]).env_clear();
    command
        .stdin(OwnedFd::from(listener))
        .stderr(Stdio::piped());
    let child = command
        .current_dir(&home)
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let expect = async |path: &str, ending: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET /{path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut reply = String::new();
        let read = timeout(Duration::from_secs(60), stream.read_to_string(&mut reply)).await;
        assert!(read.is_ok() && reply.ends_with(ending), "{path}: {reply}");
    };
    let failing = ["loop", "sleep", "allocate", "trap", "none"];
    let failing = join_all(failing.map(|path| expect(path, "500 Internal Server Error\n")));
    tokio::join!(failing, async {
        join_all(["", "big", "big", "big"].map(|path| expect(path, "hello\r\n0\r\n\r\n"))).await;
        expect("cut", "hello\r\n").await;
        // The requests in progress still get their responses.
        let pid = Pid::from_raw(child.id().unwrap().cast_signed()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
    });
    let output = child.wait_with_output().await.unwrap();
    let log = String::from_utf8(output.stderr).unwrap();
    for part in ["hello\n", "timeout", "64 MiB", "unreachable", "no response"] {
        assert!(
            output.status.success() && log.contains(part),
            "{part}: {log}"
        );
    }
    assert!(log.find("/cut failed") < log.find("/loop failed"), "{log}");
}
