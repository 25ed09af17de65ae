//! The fuzz target for tunnels.

use std::{future::poll_fn, sync::mpsc};

use opus_core::OverlayId;
use tokio::io::{self, AsyncReadExt};
use tokio_util::compat::TokioAsyncReadCompatExt;

use super::{
    Target,
    budget::Budget,
    end::{End, Space},
    muxer::{Channel, Muxer},
};

/// Plays the input to both ends of a tunnel. Each must end with its substream, deliver only
/// bytes that it received, and return all borrowed memory.
pub(crate) fn frames(bytes: &[u8]) -> bool {
    let budget = Budget::default();
    let whole = budget.loan().share();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    let runtime = runtime.expect("a runtime without threads starts");
    let is_valid = runtime.block_on(play(bytes, &budget));
    assert_eq!(budget.loan().share(), whole);
    is_valid
}

/// Returns whether the input opened or accepted a channel.
async fn play(bytes: &[u8], budget: &Budget) -> bool {
    // Two reads, so that a header or a body can be split.
    let (first, second) = bytes.split_at(bytes.len() / 3);
    let socket = || io::join(first.chain(second), io::sink()).compat();

    let (opened, accepted) = mpsc::sync_channel(bytes.len());
    let accept = Box::new(move |channel: Channel, _| {
        channel.reply(Ok(()));
        opened.try_send(channel).expect("a frame opens one channel");
    });
    Muxer::new(budget.clone()).run(socket(), Some(accept)).await;
    let mut channels: Vec<Channel> = accepted.try_iter().collect();

    let dialler = Muxer::new(budget.clone());
    let open = dialler.open(Target::first_of(OverlayId(7)));
    let (channel, ()) = futures::join!(open, dialler.clone().run(socket(), None));
    channels.extend(channel);

    for channel in &mut channels {
        let mut space = [0; 100];
        let mut delivered = 0;
        while let Ok(count @ 1..) =
            poll_fn(|cx| channel.poll_read(cx, Space::Memory(&mut space))).await
        {
            delivered += count;
            assert!(delivered < bytes.len());
        }
    }
    !channels.is_empty()
}
