//! Virtual time with real sockets.

use std::{net::UdpSocket, time::Duration};

use opus_swarm::Clock;

/// Step of the clock. A datagram takes one step from socket to socket.
pub(crate) const STEP: Duration = Duration::from_millis(1);

/// Keeps a paused clock from running ahead of the sockets, and returns a clock for all nodes.
///
/// An idle runtime jumps to its next timer. This task limits each jump to [`STEP`], and waits for
/// the kernel's pending packets first.
pub(crate) fn keep_pace() -> Clock {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(socket.local_addr().unwrap()).unwrap();
    tokio::spawn(async move {
        loop {
            // Loopback preserves order, so all earlier packets have been delivered too.
            socket.send(&[0]).unwrap();
            socket.recv(&mut [0]).unwrap();
            tokio::time::sleep(STEP).await;
        }
    });
    Clock::new()
}

/// Waits until `holds` returns true. Panics after a minute of virtual time.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..60_000 {
        if holds() {
            return;
        }
        tokio::time::sleep(STEP).await;
    }
    panic!("timed out waiting until {what}");
}
