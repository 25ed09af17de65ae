//! `receive`: takes the transfers that `send` offers to this machine.

use std::{
    collections::VecDeque,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    time::Duration,
};

use opus_apps::{Audience, PeerName};
use opus_core::NodeId;
use opus_fetch::{Digest, offer::Offer};
use opus_ipc::client::Client;
use opus_transfer::{Destination, Offered, TransferError, next_offer};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout, timeout_at},
};

use super::{
    args::Global,
    audience::Population,
    executor::{Signals, run_to_end},
    exit::{Exit, Failure},
    identify::parse_node,
    naming::shown,
    output::{Output, ask, duration, note, print_error},
    progress::{ProgressMeter, ProgressStyle, TransferSample},
    session::SessionArgs,
    slowed,
    transfer::{describe, parse_wait, summary},
};
use crate::sys::stdio::RawOutput;

/// Failed offers that `--follow` passes over, for its patience. Overflow: the oldest returns.
const SKIPPED_MAX: usize = 256;

/// Options of `receive`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ReceiveArgs {
    /// The folder for the transfer; `-` writes a single file to standard output
    #[arg(value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Whose transfers to take: machines, groups, members or anyone [default: ask]
    #[arg(long, value_name = "WHO")]
    from: Vec<String>,
    /// Replace files that exist, and fetch only what has changed. Nothing is deleted
    #[arg(long)]
    update: bool,
    /// Take one transfer after the other, until stopped
    #[arg(long)]
    follow: bool,
    /// Give up if nothing is offered in this time, such as 30s or 2h
    #[arg(long, value_name = "TIME", value_parser = parse_wait)]
    wait: Option<Duration>,
    #[command(flatten)]
    session: SessionArgs,
}

struct Receiver<'a> {
    args: &'a ReceiveArgs,
    client: Client,
    me: NodeId,
    output: &'a mut Output,
    /// The exit code of `--follow`, if it is stopped now.
    exit: Option<Exit>,
    /// The receipts of the offers that have failed, and when to try them again, oldest first.
    skipped: VecDeque<(Digest, Instant)>,
}

pub(super) fn receive(
    global: &Global,
    args: &ReceiveArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    if args.from.is_empty() && !io::stdin().is_terminal() {
        let message = "without a terminal, `receive` needs to know whose transfers to take";
        return Err(Failure::usage(message).help("opus-node receive --from MACHINE"));
    }
    if !args.is_stream() && args.dir.exists() && !args.dir.is_dir() {
        return Err(Failure::usage(format!(
            "{} is no folder",
            args.dir.display()
        )));
    }

    run_to_end(async {
        let client = args
            .session
            .connect(global, args.session.duration())
            .await?;
        let mut signals = Signals::stops()?;
        slowed::watch(&client, slowed::RECEIVING);
        let mut receiver = Receiver {
            args,
            me: parse_node(&client.welcome().node)?,
            client,
            output,
            exit: None,
            skipped: VecDeque::new(),
        };

        let signal = tokio::select! {
            done = receiver.run() => return done,
            signal = signals.next() => signal,
        };
        receiver.exit.ok_or_else(|| signal.failure())
    })
}

impl ReceiveArgs {
    fn is_stream(&self) -> bool {
        self.dir == Path::new("-")
    }
}

impl Receiver<'_> {
    async fn run(&mut self) -> Result<Exit, Failure> {
        let (args, from) = (self.args, self.senders().await?);
        let (mut exit, mut is_withdrawn) = (Exit::Done, false);
        let patience = args.session.silence();
        loop {
            self.exit = args.follow.then_some(exit);
            let wait = if is_withdrawn {
                Some(patience)
            } else {
                args.wait
            };
            let wait = wait.unwrap_or(Duration::MAX);
            let Ok(next) = timeout(wait, self.next_offer(&from)).await else {
                if is_withdrawn {
                    return Err(TransferError::SenderLost(patience).into());
                }
                let message = format!("nothing was offered within {wait:?}");
                return Err(Failure::new(Exit::TimedOut, message));
            };

            self.exit = None;
            let (receipt, offered) = next?;
            let has_begun = offered.is_ok();
            let failure = match self.take(receipt, offered).await {
                Ok(true) if !args.follow => return Ok(Exit::Done),
                Ok(_) => {
                    if has_begun {
                        note("the sender has left; waiting for it, or for another transfer");
                    }
                    is_withdrawn |= has_begun && !args.follow;
                    continue;
                }
                Err(failure) => failure,
            };
            // On a stream, the next file would follow a broken one.
            if !args.follow || args.is_stream() || failure.exit == Exit::NoNode {
                return Err(failure);
            }

            print_error(&failure.to_string());
            exit = Exit::Failed;
        }
    }

    async fn next_offer(
        &mut self,
        from: &str,
    ) -> Result<(Digest, Result<Offered, TransferError>), TransferError> {
        loop {
            let skipped: Vec<_> = self.skipped.iter().map(|&(receipt, _)| receipt).collect();
            let next = next_offer(&self.client, from, &skipped, self.args.session.silence());
            let Some(&(_, until)) = self.skipped.front() else {
                return next.await;
            };
            if let Ok(next) = timeout_at(until, next).await {
                return next;
            }
            self.skipped.pop_front();
        }
    }

    /// The audience of `--from`, as the node reads it.
    async fn senders(&self) -> Result<String, Failure> {
        let text = self.args.from.join(",");
        if self.args.from.is_empty() {
            return Ok(Audience::of(opus_apps::Circle::Anyone).to_string());
        }

        let population = Population::read(&self.client).await?;
        // A guest cannot look names up, so its node compares them with each sender's.
        if population.view.guests.contains(&self.me) {
            return Ok(text);
        }
        let audience = population.grantees(&self.client, &text).await?;
        if audience == Audience::OWNER {
            let message = "a transfer has no owner; name machines, groups, members or anyone";
            return Err(Failure::usage(message));
        }
        Ok(audience.to_string())
    }

    /// Returns whether the transfer has arrived, or else its sender has withdrawn it.
    async fn take(
        &mut self,
        receipt: Digest,
        offered: Result<Offered, TransferError>,
    ) -> Result<bool, Failure> {
        let offered = match offered {
            Ok(offered) => offered,
            Err(error) => return self.on_failed(receipt, error),
        };
        let (args, offer, sender) = (self.args, offered.offer.clone(), offered.sender);
        let what = format!("{} from {}", describe(&offer), PeerName(sender));
        if args.from.is_empty() && !confirm(&offer, sender).await {
            offered.decline().await;
            return Err(Failure::failed(format!("declined {what}")));
        }

        let destination = if args.is_stream() {
            Destination::Stream(Box::new(RawOutput))
        } else {
            Destination::Folder {
                path: args.dir.clone(),
                is_update: args.update,
            }
        };
        let mut meter = ProgressMeter::new(ProgressStyle::detect(self.output.is_json()));
        let report = move |done| {
            meter.update(TransferSample {
                done,
                total: Some(offer.bytes),
                sent: None,
            });
        };
        let (started, patience) = (Instant::now(), args.session.silence());
        let taken = offered.take(&self.client, self.me, patience, destination, report);
        if let Err(error) = taken.await {
            return self.on_failed(receipt, error);
        }

        let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut value = summary(&offer, ms);
        value["from"] = PeerName(sender).to_string().into();
        let text = format!("received {what} in {}", duration(ms));
        if args.is_stream() {
            note(&if self.output.is_json() {
                value.to_string()
            } else {
                text
            });
        } else {
            self.output.item(&value, |to| writeln!(to, "{text}"))?;
        }
        Ok(true)
    }

    fn on_failed(&mut self, receipt: Digest, error: TransferError) -> Result<bool, Failure> {
        if matches!(error, TransferError::Withdrawn) {
            return Ok(false);
        }

        // A sender that returns has the same receipt.
        if !matches!(error, TransferError::SenderLost(_)) {
            let until = Instant::now() + self.args.session.silence().min(Duration::from_hours(1));
            self.skipped.push_back((receipt, until));
            (self.skipped).drain(..self.skipped.len().saturating_sub(SKIPPED_MAX));
        }
        Err(error.into())
    }
}

/// Shows every name, since the sender chooses them, and one may be a file such as `.profile`.
async fn confirm(offer: &Offer, sender: NodeId) -> bool {
    let sender = shown(&PeerName(sender).to_string()).into_owned();
    note(&format!("{sender} offers {}", describe(offer)));
    if offer.names.len() > super::transfer::NAMES_SHOWN {
        for name in &offer.names {
            note(&format!("  {}", super::transfer::printable(name)));
        }
    }
    spawn_blocking(|| ask("Receive it?")).await.unwrap_or(false)
}
