//! The ticker's command line: `ticker publish APP` on one node, `ticker follow APP` on others.

use std::{path::PathBuf, time::Duration};

use clap::{Parser, Subcommand};
use opus_core::Seed;
use opus_ipc::{client::Client, message::As};
use opus_samples::{
    print_line,
    ticker::{self, Market},
};

#[derive(Parser)]
#[command(version, about = "Publish or follow prices over Opus")]
struct Args {
    /// Socket of the local node
    #[arg(long, env = "OPUS_SOCKET")]
    socket: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Publish ticks
    Publish {
        /// Application, as name or name.owner
        #[arg(default_value = "ticker")]
        app: String,
        /// Number of ticks
        #[arg(long, default_value_t = 1_000)]
        count: u64,
        /// Interval between ticks, in milliseconds
        #[arg(long, default_value_t = 20)]
        interval_ms: u64,
        /// Seed for the prices
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Print ticks until the stream ends
    Follow {
        /// Application, as name or name.owner
        #[arg(default_value = "ticker")]
        app: String,
    },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = opus_text::terminal::arguments(Args::try_parse(), clap::Error::exit);
    let client = Client::connect(&[args.socket], "ticker").await?;
    match args.command {
        Command::Publish {
            app,
            count,
            interval_ms,
            seed,
        } => {
            let attachment = ticker::attach(&client, &app, As::Source).await?;
            let mut market = Market::new(Seed::new(seed).rng());
            let interval = Duration::from_millis(interval_ms.max(1));
            let last = count.saturating_sub(1);
            let sent = ticker::publish(&attachment, &mut market, interval, |n| n >= last).await?;
            print_line(&format!("{sent} ticks sent and acknowledged"))
        }
        Command::Follow { app } => {
            let attachment = ticker::attach(&client, &app, As::Sink).await?;
            let mut failed = Ok(());
            let followed = ticker::follow(&attachment, |tick, _| {
                let line = format!(
                    "{:8} {} {:.2}",
                    tick.number,
                    tick.name(),
                    f64::from(tick.cents) / 1e2
                );
                failed = print_line(&line);
            })
            .await?;
            failed?;
            anyhow::ensure!(
                followed.is_whole(),
                "the stream was incomplete: {followed:?}"
            );
            Ok(())
        }
    }
}
