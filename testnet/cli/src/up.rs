//! `opus-testnet up`: runs nodes in one process, each with an IPC socket.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, bail};
use clap::Args;
use opus_core::Seed;
use opus_lab::{Lab, LabConfig};
use opus_model::Matrix;
use opus_report::console::Say;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
    task::JoinHandle,
};

/// Name of the socket that `kill` and `restart` connect to.
const CONTROL: &str = "control.sock";
/// Maximum length of a control command.
const COMMAND_BYTES_MAX: u64 = 64;

/// Timeout for reading a control command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of `up`.
#[derive(Args, Debug)]
pub(crate) struct UpArgs {
    /// Number of nodes
    #[arg(value_name = "N", default_value_t = 20, conflicts_with = "nodes")]
    count: u16,
    /// Number of nodes, as an alternative to N
    #[arg(long)]
    nodes: Option<u16>,
    /// Emulate wide-area delays instead of 1 ms links
    #[arg(long)]
    wan: bool,
    /// Directory for the sockets n0.sock, n1.sock, ...
    #[arg(long, default_value = "run")]
    dir: PathBuf,
    /// Seed for the network and the identities
    #[arg(long, env = "OPUS_SEED", default_value_t = 7)]
    seed: u64,
}

/// Options of `kill` and `restart`.
#[derive(Args, Debug)]
pub(crate) struct ControlArgs {
    /// Node name, such as n7
    node: String,
    /// Socket directory of the running `up`
    #[arg(long, default_value = "run")]
    dir: PathBuf,
}

/// Runs until Ctrl-C.
pub(crate) async fn run(args: &UpArgs) -> anyhow::Result<ExitCode> {
    let nodes = usize::from(args.nodes.unwrap_or(args.count));
    if !(2..=1_000).contains(&nodes) {
        bail!("cannot run {nodes} nodes; the number must be between 2 and 1000");
    }
    let say = Say::start();
    std::fs::create_dir_all(&args.dir)
        .with_context(|| format!("cannot create {}", args.dir.display()))?;
    let control = listen(&args.dir.join(CONTROL))?;
    let mut lab = Lab::start(config(nodes, args)?)?;
    let mut sockets = Sockets {
        dir: args.dir.clone(),
        accepting: Vec::new(),
    };
    for node in 0..nodes {
        sockets.open(&lab, node)?;
    }
    say.step(&format!(
        "{nodes} nodes up, sockets {0}/n0.sock .. {0}/n{1}.sock",
        args.dir.display(),
        nodes - 1
    ));
    say.step("press Ctrl-C to stop");
    loop {
        tokio::select! {
            _ = tokio::signal::ctrl_c() => break,
            command = control.accept() => {
                let (stream, _) = command.context("the control socket failed")?;
                handle_control(stream, &mut lab, &mut sockets, &say).await;
            }
        }
    }
    sockets.remove();
    Ok(ExitCode::SUCCESS)
}

fn config(nodes: usize, args: &UpArgs) -> anyhow::Result<LabConfig> {
    let seed = Seed::new(args.seed);
    if args.wan {
        return Ok(LabConfig::wide_area(nodes, seed)?);
    }
    let near = Matrix::from_fn(nodes, |_, _| 2.0)?;
    Ok(LabConfig::new(near.into(), seed))
}

/// Binds a socket. Replaces a stale socket file, but fails if the socket is in use.
fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        bail!(
            "another opus-testnet is using {}; stop it or choose another --dir",
            path.display()
        );
    }
    match std::fs::remove_file(path) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => {
            return Err(error).with_context(|| format!("cannot replace {}", path.display()));
        }
    }
    UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))
}

/// The sockets of the nodes.
struct Sockets {
    dir: PathBuf,
    accepting: Vec<(usize, JoinHandle<()>)>,
}

impl Sockets {
    fn path(&self, node: usize) -> PathBuf {
        self.dir.join(format!("n{node}.sock"))
    }

    fn open(&mut self, lab: &Lab, node: usize) -> anyhow::Result<()> {
        let listener = listen(&self.path(node))?;
        let serve = lab
            .serve_ipc(node, listener)
            .context("the node is not running")?;
        self.accepting.push((node, tokio::spawn(serve)));
        Ok(())
    }

    fn close(&mut self, node: usize) {
        self.accepting.retain(|(of, task)| {
            if *of == node {
                task.abort();
            }
            *of != node
        });
        // The file may already be gone, and the next `open` replaces it anyway.
        drop(std::fs::remove_file(self.path(node)));
    }

    fn remove(&mut self) {
        let nodes: Vec<usize> = self.accepting.iter().map(|(node, _)| *node).collect();
        for node in nodes {
            self.close(node);
        }
        drop(std::fs::remove_file(self.dir.join(CONTROL)));
    }
}

async fn handle_control(stream: UnixStream, lab: &mut Lab, sockets: &mut Sockets, say: &Say) {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let mut limited = BufReader::new(tokio::io::AsyncReadExt::take(read, COMMAND_BYTES_MAX));
    // A silent client must not block other clients or Ctrl-C.
    let read = tokio::time::timeout(COMMAND_TIMEOUT, limited.read_line(&mut line)).await;
    let answer = match read {
        Ok(Ok(_)) => execute(line.trim(), lab, sockets).await,
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(anyhow::anyhow!(
            "no command received within {COMMAND_TIMEOUT:?}"
        )),
    };
    let text = match answer {
        Ok(()) => {
            say.step(line.trim());
            "ok\n".to_owned()
        }
        Err(error) => format!("{error:#}\n"),
    };
    // The command has run even if the client has disconnected.
    drop(write.write_all(text.as_bytes()).await);
}

async fn execute(command: &str, lab: &mut Lab, sockets: &mut Sockets) -> anyhow::Result<()> {
    let (action, name) = command
        .split_once(' ')
        .context("expected kill nI or restart nI")?;
    let node: usize = name
        .strip_prefix('n')
        .unwrap_or(name)
        .parse()
        .context("invalid node name")?;
    if node >= lab.len() {
        bail!("no such node n{node}; the last is n{}", lab.len() - 1);
    }
    match action {
        "kill" if lab.is_running(node) => {
            sockets.close(node);
            lab.kill(node).await;
            Ok(())
        }
        "kill" => bail!("n{node} is not running"),
        "restart" if lab.is_running(node) => bail!("n{node} is already running"),
        "restart" => {
            lab.restart(node)?;
            sockets.open(lab, node)
        }
        other => bail!("unknown command {other:?}; expected kill nI or restart nI"),
    }
}

/// Sends a control command to a running `up`.
pub(crate) async fn send_command(action: &str, args: &ControlArgs) -> anyhow::Result<ExitCode> {
    let path = args.dir.join(CONTROL);
    let mut stream = UnixStream::connect(&path).await.with_context(|| {
        format!(
            "cannot connect to {}; is `opus-testnet up` running?",
            path.display()
        )
    })?;
    stream
        .write_all(format!("{action} {}\n", args.node).as_bytes())
        .await?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).await?;
    match answer.trim() {
        "ok" => Ok(ExitCode::SUCCESS),
        refusal => bail!("{refusal}"),
    }
}
