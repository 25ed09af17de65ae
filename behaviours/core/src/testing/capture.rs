//! Saves the messages that tests send, as seeds for fuzzing.

use std::{any::type_name, fs, path::PathBuf, sync::LazyLock};

use serde_bytes::ByteBuf;

use crate::codec::{self, Wire};

/// Words of a message's debug text that name its kind.
const KIND_WORDS: usize = 3;

static DIRECTORY: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("OPUS_CAPTURE").map(PathBuf::from));

/// Keeps the longest message of each kind below `OPUS_CAPTURE`, if that variable is set.
pub(super) fn capture<M: Wire>(message: &M) {
    let Some(directory) = &*DIRECTORY else {
        return;
    };
    let text = format!("{message:?}");
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let names = words.filter(|word| word.starts_with(char::is_uppercase));
    let kind = names.take(KIND_WORDS).collect::<Vec<_>>().join("_");
    let directory = directory.join(type_name::<M>().replace("::", "_"));
    let path = directory.join(kind.to_lowercase());
    // A packed message is saved without its byte string, whose length a mutation would break.
    let bytes = codec::encode(message);
    let bytes = codec::decode(&bytes, M::LIMITS).map_or(bytes, ByteBuf::into_vec);
    if !fs::metadata(&path).is_ok_and(|kept| kept.len() >= bytes.len() as u64) {
        let written = fs::create_dir_all(directory).and_then(|()| fs::write(path, bytes));
        written.expect("OPUS_CAPTURE names a writable directory");
    }
}
