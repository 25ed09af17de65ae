//! The low-loss sample's command line: `lowloss send` on one node, `lowloss receive` on another.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use clap::{Parser, Subcommand};
use opus_ipc::{
    client::{Attachment, Client},
    message::As,
    seal::SharedKey,
};
use opus_samples::{
    lowloss::{self, Beat, Stream, Tally},
    print_line,
};

#[derive(Parser)]
#[command(
    version,
    about = "Send small frames at a fixed rate and measure on-time delivery"
)]
struct Args {
    /// Socket of the local node
    #[arg(long, env = "OPUS_SOCKET")]
    socket: PathBuf,
    /// Application, as name or name.owner
    #[arg(long, default_value = "lowloss")]
    app: String,
    /// File with a shared 32-byte key for end-to-end encryption
    #[arg(long, value_name = "FILE")]
    secret: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Send frames
    Send {
        /// Frames per second
        #[arg(
        long,
        default_value_t = 200,
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
        rate: u32,
        /// Bytes per frame
        #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u16).range(12..))]
        bytes: u16,
        /// Duration, in seconds
        #[arg(long, default_value_t = 60)]
        seconds: u32,
    },
    /// Receive frames and print the on-time rate every second
    Receive,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = opus_text::terminal::arguments(Args::try_parse(), clap::Error::exit);
    let client = Client::connect(&[args.socket], "lowloss").await?;
    let role = match args.command {
        Command::Send { .. } => As::Source,
        Command::Receive => As::Sink,
    };
    let attachment = lowloss::attach(&client, &args.app, role).await?;
    let attachment = match &args.secret {
        Some(file) => sealed(attachment, file)?,
        None => attachment,
    };
    match args.command {
        Command::Send {
            rate,
            bytes,
            seconds,
        } => {
            let stream = Stream {
                interval: Duration::from_secs(1) / rate,
                bytes: usize::from(bytes).max(Beat::BYTES_MIN),
                count: u64::from(rate) * u64::from(seconds),
            };
            lowloss::publish(&client, &attachment, stream).await?;
            print_line(&format!("{} frames sent", stream.count))
        }
        Command::Receive => {
            let mut printed = Ok(());
            let all = lowloss::follow(&client, &attachment, |second| {
                printed = print_line(&line(second));
            })
            .await?;
            printed?;
            print_line(&format!("in all: {}", line(&all)))
        }
    }
}

fn sealed(attachment: Attachment, file: &Path) -> anyhow::Result<Attachment> {
    let shown = file.display();
    let key = opus_text::file::read(file, 1_024).with_context(|| format!("cannot read {shown}"))?;
    let key: [u8; 32] = key.try_into().map_err(|key: Vec<u8>| {
        anyhow::anyhow!(
            "{shown} has {} bytes, not 32: head -c 32 /dev/urandom > {shown}",
            key.len()
        )
    })?;
    Ok(attachment.sealed(Arc::new(SharedKey::new(&key))))
}

fn line(tally: &Tally) -> String {
    let percent = |share: Option<f64>| match share {
        Some(share) => format!("{:7.3} %", share * 100.0),
        None => "      - %".to_owned(),
    };
    let p99 = tally
        .p99_ms
        .map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}"));
    let refused = match tally.refused {
        0 => String::new(),
        refused => format!("   {refused} failed to decrypt: do both ends use the same secret?"),
    };
    format!(
        "in time {} of {:5}   p99 {p99:>6} ms   plan {}{refused}",
        percent(tally.share()),
        tally.due,
        percent(tally.predicted.map(f64::from))
    )
}
