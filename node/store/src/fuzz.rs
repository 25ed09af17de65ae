//! The fuzz target for the protocol `state` and for the record of a spec. `testnet/fuzz` runs it.

use crate::{
    StoreApp,
    command::{Command, Settings, StoreTotals, Write, decide},
    raft::Entry,
    wire::{self, Ask, RaftAsk, Reply, Request, StoreCall},
};

/// Reads the input as a request, a reply and a record. Returns whether it was one of them.
pub fn messages(bytes: &[u8]) -> bool {
    let request = wire::decode::<Request>(bytes).map(|request| {
        let encoded = wire::encode(&request);
        let again = wire::decode::<Request>(&encoded).expect("a request survives encoding");
        assert_eq!(wire::encode(&again), encoded);
        take(request.1);
    });
    let record = StoreApp::decode(bytes).map(|app| (app.id(), app.name()));

    request.is_ok() || record.is_some() || wire::decode::<Reply>(bytes).is_ok()
}

/// Does what a host does before and after its disk.
fn take(ask: Ask) {
    if let Ask::Call(_, call) = &ask {
        drop((call.right(), call.check()));
    }

    if let Ask::Propose(writes) | Ask::Call(_, StoreCall::Write(writes)) = &ask {
        writes.iter().for_each(apply);
    } else if let Ask::Raft(_, RaftAsk::Append(_, _, entries, _)) = ask {
        for entry in entries.into_iter().flat_map(Entry::try_from) {
            if let openraft::EntryPayload::Normal(proposal) = entry.payload {
                match wire::decode(&proposal.0) {
                    Ok(Command::Write(write)) => apply(&write),
                    Ok(Command::Configure(settings)) => StoreTotals::default().configure(settings),
                    Err(_) => {}
                }
            }
        }
    } else if let Ask::Raft(_, RaftAsk::Page { summary, .. }) = ask {
        drop(summary.meta());
    }
}

/// No write takes an empty store beyond its quota.
fn apply(write: &Write) {
    let bytes_max = 1 << 10;
    let mut totals = StoreTotals::default();
    totals.configure(Settings {
        bytes_max,
        ..Settings::default()
    });

    if let Ok(Ok(effect)) = decide(write, &totals, |_| Ok(None)) {
        assert!(effect.totals.bytes <= bytes_max);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn corpus_has_the_messages_of_this_release() {
        let corpus = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../testnet/fuzz/corpus/state_wire"
        );
        for name in [
            "append", "consent", "page", "read", "survey", "vote", "write", "written",
        ] {
            let bytes = std::fs::read(format!("{corpus}/{name}")).unwrap();
            assert!(super::messages(&bytes), "{name}");
        }
    }
}
