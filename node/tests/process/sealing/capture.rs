//! Searches what a running node holds: its memory, and its open files, which include the spools.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
};

use crate::bench::Node;

/// A word of [`WORD_BYTES`], from which a text is made.
pub(super) type Word = &'static str;

const WORD_BYTES: usize = 8;
/// The search compares two words at each multiple of this, which a [`line`] always covers.
const STRIDE_BYTES: usize = 128;
const READ_BYTES: usize = 1 << 20;

/// A text that the search finds at any alignment.
pub(super) fn line(word: Word) -> String {
    assert_eq!(word.len(), WORD_BYTES);
    word.repeat(2 * STRIDE_BYTES / WORD_BYTES)
}

/// Whether the memory of `node` has a [`line`] of `word`.
pub(super) fn is_in_memory(node: &Node, word: Word) -> bool {
    let maps = fs::read_to_string(format!("/proc/{}/maps", node.pid())).unwrap();
    let memory = File::open(format!("/proc/{}/mem", node.pid())).unwrap();
    let mut buffer = vec![0; READ_BYTES];

    maps.lines().filter(|map| map.contains(" rw")).any(|map| {
        let mut bounds = map.split(['-', ' ']);
        let [start, end] =
            [(); 2].map(|()| u64::from_str_radix(bounds.next().unwrap(), 16).unwrap());

        (start..end).step_by(READ_BYTES).any(|at| {
            let length = usize::try_from(end - at).unwrap().min(READ_BYTES);
            // The node may have unmapped the region meanwhile.
            let read = memory.read_at(&mut buffer[..length], at).unwrap_or(0);
            contains(&buffer[..read], word)
        })
    })
}

/// The content of the open files of `node` that have no name.
pub(super) fn spools(node: &Node) -> Vec<u8> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let paths = descriptors.flatten().map(|entry| entry.path());
    let unnamed = paths.filter(|path| {
        fs::read_link(path).is_ok_and(|target| target.to_string_lossy().ends_with("(deleted)"))
    });
    unnamed.flat_map(fs::read).collect::<Vec<_>>().concat()
}

pub(super) fn contains(bytes: &[u8], word: Word) -> bool {
    let rotations = word.repeat(3);
    let is_text = |start: &[u8]| {
        start[0].is_ascii_graphic()
            && start[..WORD_BYTES] == start[WORD_BYTES..]
            && str::from_utf8(start).is_ok_and(|text| rotations.contains(text))
    };
    let (strides, _) = bytes.as_chunks::<STRIDE_BYTES>();
    strides
        .iter()
        .any(|stride| is_text(&stride[..2 * WORD_BYTES]))
}
