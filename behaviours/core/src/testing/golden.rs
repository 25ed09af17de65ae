//! Golden bytes: the stored encoding of each message that nodes exchange.
//!
//! A crate keeps them in `golden/NAME.txt`, with a label and the bytes in hex on each line.
//! `OPUS_GOLDEN=write` stores the present encodings. Once a release has the file's number of the
//! wire, its lines change only together with [`crate::wire::NUMBER`].

use std::{collections::BTreeSet, fmt::Debug, fs, path::PathBuf};

use serde::{
    Deserializer, Serialize,
    de::{self, DeserializeOwned, Visitor},
};

use crate::{
    Limits, codec,
    pack::{self, Pack},
    wire,
};

/// The samples of one protocol. [`Golden::check`] compares them with the stored file.
#[derive(Debug)]
#[must_use]
pub struct Golden {
    file: PathBuf,
    lines: Vec<String>,
}

impl Golden {
    /// Begins the file `golden/NAME.txt` of the crate under test.
    pub fn new(name: &str) -> Self {
        let root = std::env::var_os("CARGO_MANIFEST_DIR").expect("tests run in cargo's variables");
        Self {
            file: PathBuf::from(root).join(format!("golden/{name}.txt")),
            lines: vec![format!("wire {}", wire::NUMBER)],
        }
    }

    /// Adds a message that has an encoder of its own.
    pub fn bytes(mut self, label: &str, bytes: &[u8]) -> Self {
        let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        self.lines.push(format!("{label} {}", hex.concat()));
        self
    }

    /// Adds a value in CBOR. Panics unless its bytes decode to a value with the same encoding.
    pub fn value<T: Serialize + DeserializeOwned>(self, label: &str, value: &T) -> Self {
        let bytes = codec::encode(value);
        let limits = Limits {
            bytes: bytes.len(),
            ..Limits::STRICT
        };
        let decoded: T = codec::decode(&bytes, limits).expect("a sample decodes");
        assert_eq!(codec::encode(&decoded), bytes, "{label} changes when read");

        self.bytes(label, &bytes)
    }

    /// Adds samples of an enum. Panics unless each variant has one, so a new message needs its own.
    pub fn variants<T: Serialize + DeserializeOwned + Debug>(mut self, samples: &[T]) -> Self {
        let Err(Shape::Enum { name, variants }) = T::deserialize(ShapeProbe) else {
            panic!("{} is not an enum", std::any::type_name::<T>());
        };

        let mut missing: BTreeSet<&str> = variants.iter().copied().collect();
        for sample in samples {
            let bytes = codec::encode(sample);
            // A variant is its name, or a map with that name as the only key.
            let key = bytes.strip_prefix(&[0xa1]).unwrap_or(&bytes);
            missing.retain(|variant| !key.starts_with(&codec::encode(variant)));

            self = self.value(&label(name, sample), sample);
        }
        assert!(missing.is_empty(), "{name} has no sample of {missing:?}");

        self
    }

    /// Like [`Self::variants`], for a packed enum, whose first byte is its kind.
    pub fn kinds<T: Pack + Debug>(mut self, samples: &[T]) -> Self {
        let path = std::any::type_name::<T>();
        let name = path.rsplit("::").next().unwrap_or(path);

        // A known kind alone decodes, or is truncated. No enum uses the last one.
        let error_of = |kind: u8| pack::from_bytes::<T>(&[kind]).err();
        let mut missing: BTreeSet<u8> = (0..u8::MAX)
            .filter(|&kind| error_of(kind) != error_of(u8::MAX))
            .collect();

        for sample in samples {
            let bytes = pack::to_bytes(sample);
            let decoded: T = pack::from_bytes(&bytes).expect("a sample decodes");
            assert_eq!(
                pack::to_bytes(&decoded),
                bytes,
                "{sample:?} changes when read"
            );

            missing.remove(&bytes[0]);
            self = self.bytes(&label(name, sample), &bytes);
        }
        assert!(missing.is_empty(), "{name} has no sample of {missing:?}");

        self
    }

    /// Panics unless the stored file holds exactly these samples.
    pub fn check(self) {
        let present = self.lines.join("\n") + "\n";
        if std::env::var_os("OPUS_GOLDEN").is_some_and(|mode| mode == "write") {
            let folder = self.file.parent().expect("the file lies in a folder");
            fs::create_dir_all(folder).expect("the crate is writable");
            fs::write(&self.file, &present).expect("the crate is writable");
        }

        let stored = fs::read_to_string(&self.file).unwrap_or_default();
        let (stored, present): (Vec<_>, Vec<_>) =
            (stored.lines().collect(), present.lines().collect());
        for line in 0..stored.len().max(present.len()) {
            assert_eq!(
                stored.get(line),
                present.get(line),
                "{}:{}: the encoding changed. If a release has this wire, raise \
                 opus_core::wire::NUMBER. Then run the test with OPUS_GOLDEN=write",
                self.file.display(),
                line + 1,
            );
        }
    }
}

/// Returns `Enum::Variant`.
fn label(name: &str, sample: &impl Debug) -> String {
    let debug = format!("{sample:?}");
    let variant = debug.split(['(', ' ']).next().unwrap_or_default();
    format!("{name}::{variant}")
}

/// Asks a type for its variants, which serde passes only to a deserializer.
struct ShapeProbe;

/// The answer of [`ShapeProbe`], as an error because the probe has no value to give.
#[derive(Debug, thiserror::Error)]
enum Shape {
    #[error("the enum {name}")]
    Enum {
        name: &'static str,
        variants: &'static [&'static str],
    },
    #[error("another type")]
    Other,
}

impl de::Error for Shape {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Other
    }
}

impl<'de> Deserializer<'de> for ShapeProbe {
    type Error = Shape;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Shape> {
        Err(Shape::Other)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Shape> {
        Err(Shape::Enum { name, variants })
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Serialize, Deserialize)]
    enum Greeting {
        #[serde(rename = "h")]
        Hello { count: u8 },
        #[serde(rename = "hb")]
        Bye,
    }

    #[derive(Debug)]
    enum Step {
        Forward(u8),
        Halt,
    }

    crate::packed_enum!(Step, "unknown step" { 0 => Forward(length), 3 => Halt });

    #[test]
    #[should_panic(expected = "Step has no sample of {0}")]
    fn kind_without_a_sample_fails() {
        drop(Golden::new("none").kinds(&[Step::Halt]));
    }

    #[test]
    fn labels_each_sample_with_its_variant() {
        let golden = Golden::new("none").variants(&[Greeting::Hello { count: 1 }, Greeting::Bye]);
        let expected = [
            "Greeting::Hello a16168a165636f756e7401",
            "Greeting::Bye 626862",
        ];
        assert_eq!(golden.lines[1..], expected);
    }

    #[test]
    #[should_panic(expected = "Greeting has no sample of {\"h\"}")]
    fn variant_without_a_sample_fails() {
        drop(Golden::new("none").variants(&[Greeting::Bye]));
    }
}
