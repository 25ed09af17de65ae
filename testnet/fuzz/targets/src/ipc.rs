//! Fuzzes the IPC protocol between programs and their node.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use bytes::{Bytes, BytesMut};
use opus_core::NodeId;
use opus_ipc::{
    Raw, json,
    message::{FromClient, FromNode},
    seal::{Place, Seal, SharedKey},
    tunnel::BlockReader,
    vectors::TYPES,
    wire,
};

/// Parses a byte stream as frames in both directions and round-trips their bodies.
pub fn frames(bytes: &[u8]) -> bool {
    let mut buffer = BytesMut::from(bytes);
    let mut is_valid = false;
    while let Ok(Some(item)) = wire::split(&mut buffer, wire::FRAME_MAX) {
        if let Ok(frame) = FromClient::read(&item) {
            let again = FromClient::read(&written(|out| frame.write(out)));
            assert_eq!(again.as_ref(), Ok(&frame));
            if let FromClient::Req { method, params, .. } = &frame {
                for types in TYPES.iter().filter(|types| types.method == method.name()) {
                    body(types.params, params);
                }
            }
            is_valid = true;
        }
        if let Ok(frame) = FromNode::read(&item) {
            let again = FromNode::read(&written(|out| frame.write(out)));
            assert_eq!(again.as_ref(), Ok(&frame));
            // A reply does not name its method.
            if let FromNode::Res { result: raw, .. } | FromNode::Item { item: raw, .. } = &frame {
                for types in TYPES {
                    body(types.reply, raw);
                }
            }
            is_valid = true;
        }
        as_json(&Raw(item));
    }
    is_valid
}

/// Parses the input as a sealed payload, and as the blocks of a tunnel.
pub fn payloads(bytes: &[u8]) -> bool {
    let key = SharedKey::new(&[7; 32]);
    let place = Place {
        source: NodeId::from_index(1),
        flow: 0,
        seq: 1,
    };
    assert_eq!(
        key.open(place, bytes),
        None,
        "the fuzzer cannot forge a tag"
    );
    let opened = key.open(place, &key.seal(place, bytes));
    assert_eq!(opened.as_deref(), Some(bytes));

    let mut reader = BlockReader::new(bytes);
    let mut left = bytes.len();
    loop {
        match pin!(reader.datagram()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(Some(datagram))) => {
                let rest = left.checked_sub(size_of::<u32>() + datagram.len());
                left = rest.expect("blocks are parts of the input");
            }
            Poll::Ready(end) => return end.is_ok(),
            Poll::Pending => panic!("the reader waits although its input has ended"),
        }
    }
}

/// Writes a frame and splits it off again, which checks that it is within the limits.
fn written(write: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    write(&mut out);
    let item =
        wire::split(&mut out, wire::FRAME_MAX).expect("a written frame must be within the limits");
    item.expect("a frame is written whole")
}

/// Checks that a body which `recode` accepts does not change on a second round trip.
fn body(recode: fn(&Raw) -> Option<Raw>, raw: &Raw) {
    if let Some(once) = recode(raw) {
        assert_eq!(recode(&once), Some(once));
    }
}

/// Round-trips a value through JSON, unless JSON cannot represent it.
fn as_json(raw: &Raw) {
    if let Ok(value) = json::from_raw(raw) {
        let back = json::to_raw(&value).ok();
        let again = back.and_then(|raw| json::from_raw(&raw).ok());
        assert!(again.is_none_or(|again| again == value));
    }
}
