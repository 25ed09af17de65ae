//! The work of `opus-node send` and `opus-node receive`.
//!
//! The commands read and write the files themselves, with their user's rights. Their nodes only
//! join them with *links*, which are channels of tunnels. [`opus_fetch::offer`] has the messages,
//! [`opus_fetch::tree`] the manifest, and [`opus_fetch::PieceTransfer`] decides who sends each
//! piece.
//!
//! The sender hashes a [`LocalTree`], and offers it to each receiver until that one has it. A
//! receiver collects the pieces in a hidden folder of its target, the *stage*. Files get their
//! names when all are verified and synced. The stage outlasts an interruption, and is verified
//! again.

#![forbid(unsafe_code)]

mod error;
mod inbox;
mod links;
mod local_tree;
mod node;
mod receive;
mod send;
mod sys;

pub use self::{
    error::TransferError,
    local_tree::{LocalTree, SentItem},
    receive::{Destination, Offered, next_offer},
    send::{Recipient, RecipientState, SendTerms, begin_run, send},
};
