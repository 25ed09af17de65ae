//! Compiles and serves `guest.wat` with the binary, without a node.

#![cfg(test)]

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    os::fd::OwnedFd,
    path::Path,
    process::Stdio,
    time::Duration,
};

use futures::future::join_all;
use opus_content::{Package, PieceDir};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::{Child, Command},
    time::timeout,
};

#[path = "http/imports.rs"]
mod imports;
#[path = "http/memory_store.rs"]
mod memory_store;

const GUEST: &str = include_str!("guest.wat");
const PROGRAM: &str = env!("CARGO_BIN_EXE_opus-apphost");

async fn compile(home: &Path, text: &str) -> Result<String, String> {
    compile_binary(home, &wat::parse_str(text).unwrap()).await
}

/// Returns the digest of the manifest, or the compiler's message.
async fn compile_binary(home: &Path, wasm: &[u8]) -> Result<String, String> {
    fs::write(home.join("app.wasm"), wasm).unwrap();
    let options = opus_content::PackageOptions {
        env: vec![("colour".to_owned(), "red".to_owned())],
        ..Default::default()
    };
    let package = Package::read(&home.join("app.wasm"), options).unwrap();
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

async fn serve(home: &Path) -> (Child, SocketAddr) {
    start(home, &compile(home, GUEST).await.unwrap(), &[])
}

fn start(home: &Path, digest: &str, env: &[(&str, &str)]) -> (Child, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();

    let mut command = Command::new(PROGRAM);
    command.args(["--http", ".", digest]).env_clear();
    command
        .envs(env.iter().copied())
        .stdin(OwnedFd::from(listener))
        .stderr(Stdio::piped());
    (
        command
            .current_dir(home)
            .kill_on_drop(true)
            .spawn()
            .unwrap(),
        address,
    )
}

/// Sends a request as a gateway does for `visitor`.
async fn request(address: SocketAddr, visitor: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET /{path} HTTP/1.0\r\nHost: a\r\nX-Forwarded-For: {visitor}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn reply_to(address: SocketAddr, path: &str) -> String {
    let mut reply = String::new();
    request(address, "192.0.2.1", path)
        .await
        .read_to_string(&mut reply)
        .await
        .unwrap();
    reply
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
    let (child, address) = serve(home.path()).await;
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

#[tokio::test]
async fn guest_may_write_its_body_before_the_response() {
    let home = tempfile::tempdir().unwrap();
    let (_child, address) = serve(home.path()).await;
    let reply = reply_to(address, "first").await;
    assert_eq!(reply.split_once("\r\n\r\n").unwrap().1.len(), 500_005);
}

#[tokio::test]
async fn stalled_downloads_leave_room_for_another_visitor() {
    for (count, path) in [(1, "export"), (12, "export"), (40, "download")] {
        let home = tempfile::tempdir().unwrap();
        let (_child, address) = serve(home.path()).await;
        let mut stalled = join_all((0..count).map(|_| request(address, "192.0.2.9", path))).await;
        stalled[0].read_u8().await.unwrap();

        let reply = reply_to(address, "memory").await;
        assert!(
            reply.ends_with("hello"),
            "beside {count} of {path}: {reply}"
        );
    }
}

#[tokio::test]
async fn machine_code_names_its_compiler_and_is_replaced_if_damaged() {
    let home = tempfile::tempdir().unwrap();
    let digest = compile(home.path(), GUEST).await.unwrap().parse().unwrap();
    let dir = PieceDir::new(home.path());
    let path = dir.compiled(&dir.manifest(&digest).unwrap());
    let mut code = fs::read(&path).unwrap();
    assert!(String::from_utf8_lossy(&code).contains(wasmtime_environ::VERSION));
    assert_eq!(
        compile(home.path(), GUEST).await,
        Err(String::new()),
        "intact code stays"
    );

    code[5_000] ^= 1;
    fs::write(&path, code).unwrap();
    compile(home.path(), GUEST).await.unwrap();
}

#[tokio::test]
async fn compiles_within_a_small_address_space() {
    let home = tempfile::tempdir().unwrap();
    let digest = compile(home.path(), GUEST).await.unwrap();

    let script = format!("ulimit -v {} && exec \"$0\" --compile . {digest}", 16 << 20);
    let output = Command::new("sh")
        .args(["-c", &script, PROGRAM])
        .current_dir(&home)
        .output()
        .await
        .unwrap();
    assert!(home.path().join("compiled").exists(), "{output:?}");
}
