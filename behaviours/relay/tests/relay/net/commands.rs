//! Commands for the overlay of the tests.

use opus_core::NodeId;
use opus_model::Class;
use opus_relay::Command;

use super::{BOOT, OVERLAY, id};

pub(crate) const START_SOURCE: Command = Command::Source {
    overlay: OVERLAY,
    seq_first: BOOT | 1,
};

pub(crate) fn open(class: Class, key: [u8; 32]) -> Command {
    Command::Open {
        overlay: OVERLAY,
        class,
        key,
    }
}

pub(crate) fn root(source: usize) -> Command {
    Command::Root {
        overlay: OVERLAY,
        source: id(source),
    }
}

pub(crate) fn edges(parent: Option<NodeId>, children: Vec<NodeId>) -> Command {
    Command::Edges {
        overlay: OVERLAY,
        parent,
        children,
    }
}

pub(crate) fn sink(att: u32, resume: Option<u64>) -> Command {
    Command::Sink {
        overlay: OVERLAY,
        att,
        resume,
    }
}

pub(crate) fn sink_gone(att: u32) -> Command {
    Command::SinkGone {
        overlay: OVERLAY,
        att,
    }
}
