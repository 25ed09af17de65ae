//! Members of a group exchange direct messages between two homes.

use std::time::Duration;

use anyhow::{Context, ensure};
use opus_harness::scaled;
use opus_ipc::{
    client::Client,
    message::{As, AttachParams, Attached, FramesRecv, FramesSend},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    Bed, Home, Line,
    Nat::{self, RandomPort, SamePort},
    bed::socket,
};

const SPEC: &str = "kind = \"multi-sender\"\nversion = 1\n[sla]\nreliability = 1.0\n";

/// 100 messages of 60 kB exceed what one circuit carries, so they need a second one.
const MESSAGES: u8 = 100;
const MESSAGE_BYTES: usize = 60_000;

pub(super) async fn same_ports(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    between_homes(bed, SamePort, limit).await
}

pub(super) async fn random_ports(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    between_homes(bed, RandomPort, limit).await
}

/// A member at home `a` writes to one at home `b`. The group's root is a public node.
async fn between_homes(bed: &mut Bed, nat: Nat, limit: Duration) -> anyhow::Result<Duration> {
    bed.build(3, Line::V4, &["a", "b"].map(|name| Home::new(name, nat, 1)))?;
    bed.start_all().await?;
    bed.deploy_specs("p1", &[("chat", SPEC)]).await?;
    let begun = Instant::now();
    let exchanged = timeout(scaled(limit), exchange()).await;
    exchanged.context("the direct messages do not arrive")??;
    Ok(begun.elapsed())
}

async fn exchange() -> anyhow::Result<()> {
    let _root = join("p1").await?;
    let (sender, from) = join("a1").await?;
    let (recipient, to) = join("b1").await?;
    let recv = FramesRecv {
        att: to.att,
        flow: None,
        credit: None,
    };
    let mut frames = recipient.watch(&recv).await?;
    let send = async {
        for number in 0..MESSAGES {
            let payload = vec![number; MESSAGE_BYTES];
            let mut params = FramesSend::of(from.att, vec![payload.into()], false);
            params.to = Some(to.id);
            while let Err(error) = sender.call(&params).await {
                let retry_ms = error.fault().and_then(|fault| fault.retry_ms);
                sleep(Duration::from_millis(retry_ms.ok_or(error)?)).await;
            }
        }
        Ok(())
    };
    let receive = async {
        for number in 0..MESSAGES {
            let frame = frames.next().await.context("the frames have ended")??;
            let is_next = frame.data.first() == Some(&number);
            ensure!(is_next, "direct message {number} is missing");
        }
        Ok(())
    };
    tokio::try_join!(send, receive).map(|((), ())| ())
}

/// Attaches a peer.
async fn join(host: &str) -> anyhow::Result<(Client, Attached)> {
    let client = Client::connect(&[socket(host)], "testbed").await?;
    let attached = client.call(&AttachParams::new("chat", As::Peer)).await?;
    Ok((client, attached))
}
