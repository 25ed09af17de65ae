//! The owner's signatures, and the limits that every signed value satisfies.
//!
//! One signature covers a fixed list of fields. The others are in an *annex*, whose own signature
//! binds it to the first one. A source's journal stores both, so neither form may change.

use std::{collections::BTreeSet, ops::Deref, sync::Arc};

use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};
use opus_core::{Limits, codec};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Announcement, INIT_BYTES_MAX, SEGMENT_BYTES_MAX, Segment, SegmentInfo, SourceInfo,
    TAGS_BYTES_MAX, TRACKS_MAX, Track, is_track_name,
};

/// Maximum length of a track's attributes. With [`TRACKS_MAX`], a list fits into one frame.
const ATTRIBUTES_BYTES_MAX: usize = 1_024;

/// Maximum length of the source's URL: a host name of 253 bytes, a scheme and a port.
const URL_BYTES_MAX: usize = 300;

/// Maximum duration of a segment. Subtitle segments can last minutes.
const DURATION_S_MAX: u32 = 3_600;

/// Players written in JavaScript count exactly up to here.
const NUMBER_MAX: u64 = 1 << 53;

const SEALED_LIMITS: Limits = Limits {
    bytes: 1 << 16,
    depth: 8,
    items: 1 << 16,
    text_keys: true,
};

/// An Ed25519 signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Signature(#[serde(with = "serde_bytes")] [u8; 64]);

/// An encoded value and its signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sealed(serde_bytes::ByteBuf, Signature);

/// A value that the owner has signed. Only [`Signer`] and [`Verifier`] create it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Signed<T> {
    value: T,
    signature: Signature,
    annex: Option<Sealed>,
}

impl<T> Signed<T> {
    fn new(value: T, signature: Signature, annex: Option<Sealed>) -> Arc<Self> {
        Arc::new(Self {
            value,
            signature,
            annex,
        })
    }

    pub(crate) fn signature(&self) -> Signature {
        self.signature
    }

    pub(crate) fn annex(&self) -> Option<&Sealed> {
        self.annex.as_ref()
    }
}

impl<T> Deref for Signed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// Why a value cannot be signed or accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Invalid {
    #[error("the owner in the name is not a valid key; copy the name again")]
    Owner,
    #[error("the signature is not the owner's")]
    Signature,
    #[error("a track's name must be 1 to 64 letters, digits, `-` or `_`, and not `index`")]
    TrackName,
    #[error("a track's attributes must be one line of at most {ATTRIBUTES_BYTES_MAX} bytes")]
    Attributes,
    #[error("an event has at most {TRACKS_MAX} tracks, with different names")]
    Tracks,
    #[error("the source's address must be one line of at most {URL_BYTES_MAX} bytes")]
    Address,
    #[error("a segment is longer than {DURATION_S_MAX} s; make the encoder write shorter ones")]
    Duration,
    #[error("a segment is larger than 64 MiB, or its initialization segment is larger than 1 MiB")]
    Length,
    #[error("a segment number is out of range")]
    Number,
    #[error("a playlist tag or another signed value is malformed or too long")]
    Content,
}

/// Signs for one application.
#[derive(Clone, Debug)]
pub(crate) struct Signer {
    name: Arc<str>,
    key: SigningKey,
}

impl Signer {
    /// `name` is the application's name without the owner.
    pub(crate) fn new(name: &str, secret: &[u8; 32]) -> Self {
        Self {
            name: name.into(),
            key: SigningKey::from_bytes(secret),
        }
    }

    pub(crate) fn verifier(&self) -> Verifier {
        Verifier {
            name: Arc::clone(&self.name),
            key: self.key.verifying_key(),
        }
    }

    /// Fails if relays would reject the description.
    pub(crate) fn segment(&self, info: SegmentInfo) -> Result<Segment, Invalid> {
        let message = segment_message(&self.name, &info)?;
        let tags = Some(info.tags.clone()).filter(|it| !it.is_empty());
        Ok(self.sign(info, &message, tags.as_ref()))
    }

    /// Fails if relays would reject the announcement.
    pub(crate) fn announcement(
        &self,
        announcement: Announcement,
    ) -> Result<Arc<Signed<Announcement>>, Invalid> {
        let message = announcement_message(&self.name, &announcement)?;
        let details = announcement.details.clone();
        Ok(self.sign(announcement, &message, details.as_deref()))
    }

    fn sign<T>(&self, value: T, message: &[u8], annex: Option<&impl Serialize>) -> Arc<Signed<T>> {
        let signature = Signature(self.key.sign(message).to_bytes());
        let annex = annex.map(|it| {
            let bytes = serde_bytes::ByteBuf::from(codec::encode(it));
            let seal = self.key.sign(&annex_message(signature, &bytes));
            Sealed(bytes, Signature(seal.to_bytes()))
        });
        Signed::new(value, signature, annex)
    }
}

/// Verifies the signatures of one application.
#[derive(Clone, Debug)]
pub(crate) struct Verifier {
    name: Arc<str>,
    key: VerifyingKey,
}

impl Verifier {
    /// `name` is the application's name without the owner.
    pub(crate) fn new(name: &str, owner: &[u8; 32]) -> Result<Self, Invalid> {
        Ok(Self {
            name: name.into(),
            key: VerifyingKey::from_bytes(owner).map_err(|_| Invalid::Owner)?,
        })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn segment(
        &self,
        mut value: SegmentInfo,
        signature: Signature,
        annex: Option<Sealed>,
    ) -> Result<Segment, Invalid> {
        let open = |it| self.open(signature, it);
        value.tags = annex.as_ref().map(open).transpose()?.unwrap_or_default();
        self.verify(signature, &segment_message(&self.name, &value)?)?;
        Ok(Signed::new(value, signature, annex))
    }

    pub(crate) fn announcement(
        &self,
        mut value: Announcement,
        signature: Signature,
        annex: Option<Sealed>,
    ) -> Result<Arc<Signed<Announcement>>, Invalid> {
        let open = |it| self.open(signature, it);
        value.details = annex.as_ref().map(open).transpose()?.map(Arc::new);
        self.verify(signature, &announcement_message(&self.name, &value)?)?;
        Ok(Signed::new(value, signature, annex))
    }

    /// Verifies and decodes the annex of the value with the signature `of`.
    fn open<T: DeserializeOwned>(&self, of: Signature, annex: &Sealed) -> Result<T, Invalid> {
        let Sealed(bytes, seal) = annex;
        self.verify(*seal, &annex_message(of, bytes))?;
        codec::decode(bytes, SEALED_LIMITS).map_err(|_| Invalid::Content)
    }

    fn verify(&self, signature: Signature, message: &[u8]) -> Result<(), Invalid> {
        let parsed = ed25519_dalek::Signature::from_bytes(&signature.0);
        let verified = self.key.verify_strict(message, &parsed);
        verified.map_err(|_| Invalid::Signature)
    }
}

/// Checks the limits, and returns the bytes to sign.
fn segment_message(name: &str, info: &SegmentInfo) -> Result<Vec<u8>, Invalid> {
    // Without `..`, so that no later field can stay unsigned.
    let SegmentInfo {
        track,
        source,
        container,
        init,
        number,
        duration_ms,
        wall_ms,
        discontinuity,
        discontinuity_sequence,
        length,
        digest,
        is_gap,
        tags,
    } = info;
    if !is_line(&tags.concat(), TAGS_BYTES_MAX) {
        return Err(Invalid::Content);
    }
    if *duration_ms > DURATION_S_MAX * 1_000 {
        return Err(Invalid::Duration);
    }
    if *length > SEGMENT_BYTES_MAX || init.is_some_and(|init| init.length > INIT_BYTES_MAX) {
        return Err(Invalid::Length);
    }
    if *number.max(discontinuity_sequence) >= NUMBER_MAX {
        return Err(Invalid::Number);
    }
    let context = (track_fields(track)?, source_fields(source)?);
    let position = (number, duration_ms, wall_ms);
    let breaks = (discontinuity, discontinuity_sequence, is_gap);
    let data = (container, init, length, digest);
    let fields = (name, context, position, breaks, data);
    Ok(message("opus/live/segment/1", &fields))
}

/// Checks the limits, and returns the bytes to sign.
fn announcement_message(name: &str, announcement: &Announcement) -> Result<Vec<u8>, Invalid> {
    let Announcement {
        source,
        serial,
        ended,
        tracks,
        details,
    } = announcement;
    if let Some(details) = details {
        let has_lines = details.layout.iter().all(|it| is_line(&it.tag, usize::MAX));
        if !has_lines || !details.programme.is_valid() {
            return Err(Invalid::Content);
        }
    }
    let names: BTreeSet<_> = tracks.iter().map(|range| &range.track.name).collect();
    if tracks.len() > TRACKS_MAX || names.len() < tracks.len() {
        return Err(Invalid::Tracks);
    }
    let mut ranges = Vec::new();
    for range in tracks {
        if range.first > range.next || range.next > NUMBER_MAX {
            return Err(Invalid::Number);
        }
        ranges.push((track_fields(&range.track)?, range.first, range.next));
    }
    let fields = (name, source_fields(source)?, serial, ended, ranges);
    Ok(message("opus/live/announcement/1", &fields))
}

fn annex_message(of: Signature, bytes: &serde_bytes::ByteBuf) -> Vec<u8> {
    message("opus/live/annex/1", &(of, bytes))
}

fn track_fields(track: &Track) -> Result<impl Serialize, Invalid> {
    let Track {
        name,
        kind,
        attributes,
        target_s,
    } = track;
    if !is_track_name(name) {
        return Err(Invalid::TrackName);
    }
    if !is_line(attributes, ATTRIBUTES_BYTES_MAX) {
        return Err(Invalid::Attributes);
    }
    if *target_s > DURATION_S_MAX {
        return Err(Invalid::Duration);
    }
    Ok((name, kind, attributes, target_s))
}

fn source_fields(source: &SourceInfo) -> Result<impl Serialize, Invalid> {
    let SourceInfo { event, node, at } = source;
    if !is_line(at, URL_BYTES_MAX) {
        return Err(Invalid::Address);
    }
    Ok((event, node, at))
}

fn is_line(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && !text.contains(char::is_control)
}

/// The domain separates these signatures from specs and permits, which use the same key.
fn message(domain: &str, fields: &impl Serialize) -> Vec<u8> {
    [domain.as_bytes(), &[0], &codec::encode(fields)].concat()
}
