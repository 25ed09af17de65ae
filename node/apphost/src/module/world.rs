//! The host interface of a program.

use std::time::Duration;

use bytes::Bytes;

/// Maximum size of the stored state, bytes.
pub(super) const STATE_BYTES_MAX: usize = 1 << 20;

/// An input for the program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Input {
    /// A frame from another member of the application.
    Frame(Bytes),
    /// A client's request, with the positive number that identifies it in the reply.
    Request(i64, Bytes),
    /// The timeout expired.
    Timeout,
    /// The program should exit. It has a few seconds to store its state.
    End,
}

/// The operations that a host offers to a program.
pub(super) trait World: Send + 'static {
    /// Waits for the next input, for at most `wait` if given.
    fn receive(&mut self, wait: Option<Duration>) -> Input;

    /// Sends a frame to all members. Returns `false` if the program may not send, or the frame is
    /// too large.
    fn send(&mut self, frame: Bytes) -> bool;

    /// Replies to a client. Returns `false` if the request is no longer pending.
    fn answer(&mut self, client: i64, answer: Bytes) -> bool;

    /// Returns the last state stored at this node, also by an earlier process.
    fn load(&mut self) -> Vec<u8>;

    /// Replaces the stored state. Returns `false` if it is too large, or the disk is full.
    fn store(&mut self, state: &[u8]) -> bool;

    /// Writes a line to the log.
    fn log(&mut self, line: &str);

    /// Current memory limit of the program, bytes.
    fn memory(&self) -> usize;
}
