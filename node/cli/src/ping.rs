//! `ping`: the path and the delay to one node.

use opus_api::page::words::delay;
use opus_ipc::message::{Via, survey::NodePing};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::Output,
};

/// Options of `ping`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct PingArgs {
    /// A name from `members`, a peer id, or its start with or without `12D3KooW`
    peer: String,
    /// Give up after this time, with exit code 6
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=60))]
    wait: u64,
}

pub(super) async fn ping(
    global: &Global,
    args: &PingArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let params = NodePing {
        peer: args.peer.clone(),
        wait_ms: args.wait * 1_000,
    };
    let reply = connect(global).await?.ping(&params).await?;
    output.done(&reply, |to| {
        writeln!(to, "peer   {}", reply.peer)?;
        if let Some(label) = &reply.label {
            writeln!(to, "name   {label}")?;
        }
        match (reply.via, &reply.relay) {
            (Via::Direct, _) => writeln!(to, "path   direct, over {}", reply.transport)?,
            (Via::Relay, Some(relay)) => writeln!(to, "path   relayed by {relay}")?,
            (Via::Relay, None) => writeln!(to, "path   relayed")?,
        }
        let [best, worst] = [reply.rtt_ms, reply.rtt_max_ms].map(|it| delay(Some(it)));
        writeln!(to, "delay  {best} round trip (slowest of three: {worst})")
    })
}
