//! A sender that is no `send`, and whose manifests would write where they must not.

use bytes::{Bytes, BytesMut};
use opus_fetch::{
    manifest::Piece,
    offer::{Offer, OfferMessage, Opening},
    tree::{ENTRIES_MAX, EntryKind, EntryStamp, TreeBuilder},
};
use opus_ipc::message::transfers::TransferOpen;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{Pair, fails, names_in};

/// Offers `entries` under the name `top`, and expects a refusal with `words`.
async fn is_refused(
    pair: &Pair,
    entries: &[(usize, &str, EntryKind)],
    forge: impl FnOnce(&mut Offer),
    words: &str,
) {
    let mut builder = TreeBuilder::default();
    for (depth, name, kind) in entries {
        (builder.push(*depth, name.as_bytes(), kind, EntryStamp::default())).unwrap();
    }
    let pages = builder.into_pages();
    let mut offer = Offer {
        names: vec![Bytes::from("top")],
        entries: entries.len(),
        pages: pages.iter().map(|page| Piece::of(page)).collect(),
        ..Offer::default()
    };
    forge(&mut offer);

    let opening = Opening {
        run: 1,
        manifest: offer.digest(),
        is_offer: true,
    };
    let mut bytes = BytesMut::from(&opening.encode()[..]);
    OfferMessage::Offer(offer.into()).encode(&mut bytes);
    let params = TransferOpen {
        peer: pair.ids[1].clone(),
        direct: false,
    };
    let client = pair.nodes[0].connect("forger").await;
    let mut link = client.open_transfer(&params).await.unwrap();
    link.write_all(&bytes).await.unwrap();

    let serve = async move {
        while let Ok(length) = link.read_u32().await {
            let mut frame = vec![0; length as usize];
            link.read_exact(&mut frame).await.unwrap();
            let message = OfferMessage::decode(frame.into()).unwrap();
            if let OfferMessage::GetPages(numbers) = message {
                bytes.clear();
                for number in numbers {
                    OfferMessage::Page(pages[number].clone()).encode(&mut bytes);
                }
                link.write_all(&bytes).await.unwrap();
            } else if matches!(message, OfferMessage::Failed(_)) {
                break;
            }
        }
    };
    let mut receive = pair.receive("out/in");
    tokio::join!(serve, fails(&mut receive, 1, words));
    assert!(names_in(&pair.bench.path("out")).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_manifests_are_refused_and_write_nothing() {
    let pair = Pair::new().await;
    let (empty, link) = (EntryKind::File(0), EntryKind::Link("..".into()));
    let top = (0, "top", EntryKind::Folder);

    let absolute = pair.bench.path("out/absolute");
    for name in ["..", "../../beside", absolute.to_str().unwrap()] {
        let entries = [top.clone(), (1, name, empty.clone())];
        is_refused(&pair, &entries, |_| (), "a name is").await;
        let at_top = |offer: &mut Offer| offer.names = vec![name.to_owned().into()];
        is_refused(&pair, &[(0, name, empty.clone())], at_top, "invalid names").await;
    }

    let below_link = [top.clone(), (1, "up", link), (2, "file", empty.clone())];
    is_refused(&pair, &below_link, |_| (), "outside any folder").await;
    is_refused(
        &pair,
        &[(0, ".profile", empty)],
        |_| (),
        "differs from the offer",
    )
    .await;

    let too_many = |offer: &mut Offer| offer.entries = ENTRIES_MAX + 1;
    is_refused(
        &pair,
        std::slice::from_ref(&top),
        too_many,
        "exceeds the limits",
    )
    .await;
    let stage = |offer: &mut Offer| offer.names = vec![".opus-part-0".into()];
    is_refused(&pair, &[top], stage, "like an unfinished transfer").await;
}
