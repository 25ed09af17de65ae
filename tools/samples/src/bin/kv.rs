//! The key-value store's command line. `kv serve` runs a replica, and `kv get` and `kv put` are
//! clients that find one through their node.

use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{Parser, Subcommand};
use data_encoding::HEXLOWER;
use opus_ipc::{client::Client, message::RouteResolve};
use opus_samples::{
    kv::serve::{self, Options},
    print_line,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

/// Room for the longest value and the words before it.
const REPLY_BYTES_MAX: u64 = 2 * opus_samples::kv::TEXT_MAX as u64;

#[derive(Parser)]
#[command(version, about = "A replicated key-value store over Opus")]
struct Args {
    /// Socket of the local node
    #[arg(long, env = "OPUS_SOCKET")]
    socket: PathBuf,
    /// Application, as name or name.owner
    #[arg(long, env = "OPUS_APP", default_value = "kv")]
    app: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a replica
    Serve {
        /// Address to listen on
        #[arg(long, default_value = "127.0.0.1:0")]
        listen: String,
        /// Requests per second that one slot serves
        #[arg(long, default_value_t = 2_000)]
        capacity: u64,
        /// Lease id, set by the node, which then passes the listening socket as standard input
        #[arg(long, env = "OPUS_LEASE")]
        lease: Option<String>,
    },
    /// Print the value of a key
    Get {
        /// Key to read
        key: String,
    },
    /// Set the value of a key
    Put {
        /// Key to write
        key: String,
        /// New value
        value: String,
    },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = opus_text::terminal::arguments(Args::try_parse(), clap::Error::exit);
    let client = Client::connect(&[args.socket], "kv").await?;
    match args.command {
        Command::Serve {
            listen,
            capacity,
            lease,
        } => {
            let listener = if lease.is_some() {
                inherited()?
            } else {
                let listener = TcpListener::bind(&listen).await;
                listener.with_context(|| format!("cannot listen on {listen}"))?
            };
            let lease = lease.map(|lease| HEXLOWER.decode(lease.as_bytes()));
            print_line(&format!("serving at {}", listener.local_addr()?))?;
            let options = Options {
                app: args.app,
                capacity,
                lag_max: 64,
                lease: lease.transpose().context("--lease must be hexadecimal")?,
            };
            Ok(serve::serve(&client, listener, options).await?)
        }
        Command::Get { key } => print_line(&ask(&client, args.app, &format!("GET {key}")).await?),
        Command::Put { key, value } => {
            print_line(&ask(&client, args.app, &format!("PUT {key} {value}")).await?)
        }
    }
}

/// Returns the listening socket that the node passed as standard input.
fn inherited() -> anyhow::Result<TcpListener> {
    let listener = opus_ipc::inherited_listener()?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener).context("standard input is not a listening socket")
}

/// Tries the resolved replicas in order until an up-to-date one replies.
async fn ask(client: &Client, app: String, line: &str) -> anyhow::Result<String> {
    let resolve = RouteResolve {
        app,
        n: Some(4),
        near: None,
        client: None,
    };
    let routes = client.call(&resolve).await?;
    for at in routes.nodes.iter().flat_map(|node| &node.at) {
        let Ok(stream) = TcpStream::connect(at).await else {
            continue;
        };
        let mut stream = BufReader::new(stream);
        stream.write_all(format!("{line}\n").as_bytes()).await?;
        let mut answer = String::new();
        stream.take(REPLY_BYTES_MAX).read_line(&mut answer).await?;
        if !answer.is_empty() && !matches!(answer.as_str(), "STALE\n" | "BUSY\n") {
            return Ok(answer.trim_end().to_owned());
        }
    }
    bail!("no up-to-date replica is reachable")
}
