//! Starts and stops external server processes.

use std::{
    fs::{self, File},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, bail};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep},
};

/// Bytes of a server's log that an error quotes.
const QUOTE_BYTES: usize = 1_000;

/// A running process, killed and reaped on drop.
#[derive(Debug)]
pub(crate) struct Server {
    child: Child,
    log: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended by itself.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Server {
    /// Starts `command`, which writes to the file `log`.
    pub(crate) fn start(mut command: Command, log: &Path) -> anyhow::Result<Self> {
        let out = File::create(log)?;
        command.stdin(Stdio::null());
        command.stdout(out.try_clone()?).stderr(out);
        let child = command.spawn();
        let program = command.get_program().display();
        Ok(Self {
            child: child.with_context(|| format!("{program} cannot be started"))?,
            log: log.to_owned(),
        })
    }

    #[cfg(feature = "relay")]
    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the server accepts connections on `port`.
    pub(crate) async fn answers(&self, port: u16, limit: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
            if began.elapsed() > limit {
                let log = fs::read(&self.log).unwrap_or_default();
                let last = &log[log.len().saturating_sub(QUOTE_BYTES)..];
                let last = String::from_utf8_lossy(last);
                bail!("a server failed to start; the end of its log:\n{last}");
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }
}

/// Checks that `program` is on the path. The error includes `help`.
pub(crate) fn find(program: &str, help: &str) -> anyhow::Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join(program).is_file()) {
        return Ok(());
    }
    bail!("{program} is not installed; {help}")
}

/// Returns unused loopback ports. Another process may take one first, in which case the server
/// fails.
pub(crate) fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners: Vec<TcpListener> = listeners.collect::<Result<_, _>>()?;
    let ports = listeners.iter().map(|one| Ok(one.local_addr()?.port()));
    ports.collect()
}
