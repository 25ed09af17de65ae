//! Manifests from the builder, and forged ones.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

type Listed<'a> = (usize, &'a [u8], EntryKind);

fn decode(entries: &[Listed<'_>]) -> Result<TreeManifest, TreeError> {
    let mut builder = TreeBuilder::default();
    for (depth, name, kind) in entries {
        builder.push(*depth, name, kind, EntryStamp::default())?;
    }
    builder.finish()
}

fn flat(files: &[Vec<u8>]) -> TreeManifest {
    let mut builder = TreeBuilder::default();
    for (number, content) in files.iter().enumerate() {
        let (name, kind) = (
            format!("{number:06}"),
            EntryKind::File(content.len() as u64),
        );
        builder
            .push(0, name.as_bytes(), &kind, EntryStamp::default())
            .unwrap();
        builder.write(content);
    }
    builder.finish().unwrap()
}

#[test]
fn refuses_paths_that_could_leave_the_target() {
    let (empty, link) = (EntryKind::File(0), EntryKind::Link("/etc".into()));
    for name in ["", ".", "..", "/etc", "a/b", "a\0", &"n".repeat(256)] {
        let listed = [(0, name.as_bytes(), empty.clone())];
        assert_eq!(decode(&listed), Err(TreeError::Name), "{name:?}");
    }

    let misplaced: [[Listed<'_>; 2]; 5] = [
        [(0, b"a", link.clone()), (1, b"passwd", empty.clone())],
        [(0, b"a", empty.clone()), (1, b"b", empty.clone())],
        [(0, b"a", EntryKind::Folder), (2, b"b", empty.clone())],
        [(0, b"a", link), (0, b"a", EntryKind::Folder)],
        [(0, b"b", empty.clone()), (0, b"a", empty)],
    ];
    for listed in misplaced {
        assert_eq!(decode(&listed), Err(TreeError::Order), "{listed:?}");
    }
}

#[test]
fn refuses_lists_beyond_the_limits() {
    let name = [b'n'; 255];
    let deep = |depth| (depth, &name[..], EntryKind::Folder);
    assert!(decode(&(0..16).map(deep).collect::<Vec<_>>()).is_ok());
    assert_eq!(
        decode(&(0..17).map(deep).collect::<Vec<_>>()),
        Err(TreeError::PathLength)
    );

    let file = |bytes| decode(&[(0, b"a", EntryKind::File(bytes))]);
    assert_eq!(file(u64::MAX), Err(TreeError::TooLarge));
    assert_eq!(file(1), Err(TreeError::Malformed), "it lacks its piece");

    let page = Bytes::from(vec![0; 1 << 20]);
    assert_eq!(
        TreeManifest::decode(vec![page; 97]),
        Err(TreeError::TooLarge)
    );
}

#[test]
fn changed_file_alters_few_pieces_and_pages() {
    let mut files: Vec<_> = (0..3_000_u32).map(|n| n.to_be_bytes().to_vec()).collect();
    let before = flat(&files);
    files[1_234].extend([1; 1_000]);
    let after = flat(&files);

    let known: BTreeSet<_> = before.pieces().collect();
    assert_eq!(after.pieces().filter(|new| !known.contains(new)).count(), 1);
    let pages = after.pages().iter();
    assert!(pages.filter(|new| !before.pages().contains(new)).count() <= 2);
    assert!(after.pages().len() > 5);

    assert_eq!(after.counterparts(&before)[2_000], Some(2_000));
    assert!(after.is_same(2_000, &before, 2_000) && !after.is_same(1_234, &before, 1_234));
}

#[test]
fn counterparts_have_the_same_path() {
    let (folder, empty) = (EntryKind::Folder, EntryKind::File(0));
    let earlier = [(0, &b"b"[..], folder.clone()), (1, b"x", empty.clone())];
    let mut later = vec![(0, &b"a"[..], folder), (1, b"x", empty.clone())];
    later.extend(earlier.clone());
    later.push((0, b"x", empty));

    let later = decode(&later).unwrap();
    let found = later.counterparts(&decode(&earlier).unwrap());
    assert_eq!(found, [None, None, Some(0), Some(1), None]);
    assert_eq!(later.path(3), b"b/x");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn extents_rebuild_every_piece(
        sizes in prop::collection::vec(
            prop_oneof![0..3_usize, 0..70_000_usize, PIECE_BYTES - 1..PIECE_BYTES + 2],
            0..12,
        ),
    ) {
        let content = |(seed, &size): (u8, &usize)| {
 let bytes = (0..251).map(move |n| n ^ seed);
 bytes.cycle().take(size) };
        let files: Vec<Vec<u8>> = (0..).zip(&sizes).map(content).map(Vec::from_iter).collect();
        let tree = flat(&files);

        prop_assert_eq!(tree.bytes(), sizes.iter().sum::<usize>() as u64);
        for (number, piece) in tree.pieces().enumerate() {
            let mut bytes = Vec::new();
            for Extent { entry, offset, range } in tree.extents(number) {
                prop_assert_eq!(range.start, bytes.len());
                bytes.extend(&files[entry][usize::try_from(offset).unwrap()..][..range.len()]);
            }
            prop_assert_eq!(Piece::of(&bytes), piece);
        }
    }
}
