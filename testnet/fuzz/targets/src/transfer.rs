//! The manifest and the messages of `send`.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use opus_fetch::{
    offer::OfferMessage,
    tree::{EntryKind, TreeManifest},
};

/// Fuzzes the parser of manifests. No path may leave the target, and pieces must fill the files.
pub fn manifest(bytes: &[u8]) -> bool {
    let Ok(tree) = TreeManifest::decode(vec![Bytes::copy_from_slice(bytes)]) else {
        return false;
    };

    let (entries, mut paths) = (tree.entries(), BTreeSet::new());
    for (number, entry) in entries.iter().enumerate() {
        let path = tree.path(number);
        let mut names = path.split(|&byte| byte == b'/');
        assert!(names.all(|name| !matches!(name, b"" | b"." | b"..") && !name.contains(&0)));
        assert!(
            entry
                .parent
                .is_none_or(|above| entries[above].kind == EntryKind::Folder)
        );
        assert!(paths.insert(path) && tree.is_same(number, &tree, number));
    }
    assert!(
        tree.counterparts(&tree)
            .into_iter()
            .eq((0..entries.len()).map(Some))
    );

    let mut filled = vec![0; entries.len()];
    for extent in (0..tree.pieces().len()).flat_map(|number| tree.extents(number)) {
        assert_eq!(extent.offset, filled[extent.entry]);
        filled[extent.entry] += extent.range.len() as u64;
    }
    assert!(
        entries
            .iter()
            .zip(filled)
            .all(|(entry, bytes)| entry.bytes() == bytes)
    );
    true
}

/// Fuzzes the codec of frames. A decoded message must survive a round trip.
pub fn wire(bytes: &[u8]) -> bool {
    let Ok(message) = OfferMessage::decode(Bytes::copy_from_slice(bytes)) else {
        return false;
    };

    let mut frame = BytesMut::new();
    message.encode(&mut frame);
    assert_eq!(OfferMessage::decode(frame.freeze().slice(4..)), Ok(message));
    true
}
