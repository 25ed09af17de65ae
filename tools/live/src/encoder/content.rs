//! Recognises the container of a segment, and segments that are cut short.

use crate::segment::Container;

const TS_PACKET_BYTES: usize = 188;
const TS_SYNC_BYTE: u8 = 0x47;

/// The types of the boxes with which an MP4 segment starts.
const FIRST_BOXES: [&[u8]; 6] = [b"ftyp", b"styp", b"sidx", b"moof", b"emsg", b"prft"];

/// The container of a segment with this URI and content.
pub(super) fn container(uri: &str, data: &[u8]) -> Container {
    let path = uri
        .split('?')
        .next()
        .unwrap_or_default()
        .to_ascii_lowercase();
    match path.rsplit('.').next().unwrap_or_default() {
        _ if is_transport_stream(data) => Container::Ts,
        _ if is_mp4(data) => Container::Fmp4,
        _ if data.starts_with(b"WEBVTT") => Container::Vtt,
        "m4s" | "mp4" | "m4a" | "m4v" | "cmfa" | "cmfv" => Container::Fmp4,
        "vtt" | "webvtt" => Container::Vtt,
        "aac" => Container::Aac,
        "mp3" => Container::Mp3,
        "ac3" => Container::Ac3,
        "ec3" => Container::Ec3,
        _ => Container::Ts,
    }
}

/// Whether the data ends within an MPEG-TS packet or an MP4 fragment. Other formats pass.
pub(super) fn is_cut(data: &[u8]) -> bool {
    if is_transport_stream(data) {
        return !data.len().is_multiple_of(TS_PACKET_BYTES);
    }
    is_mp4(data) && last_box(data).is_none_or(|kind| FIRST_BOXES.contains(&kind))
}

fn is_transport_stream(data: &[u8]) -> bool {
    let mut starts = data.iter().step_by(TS_PACKET_BYTES).take(4);
    !data.is_empty() && starts.all(|&byte| byte == TS_SYNC_BYTE)
}

fn is_mp4(data: &[u8]) -> bool {
    data.get(4..8)
        .is_some_and(|kind| FIRST_BOXES.contains(&kind))
}

/// The type of the last box, if the data ends exactly with it.
fn last_box(mut data: &[u8]) -> Option<&[u8]> {
    loop {
        let kind = data.get(4..8)?;
        let size = match u32::from_be_bytes(*data.first_chunk()?) {
            // The box extends to the end of the file.
            0 => return Some(kind),
            1 => u64::from_be_bytes(*data.get(8..)?.first_chunk()?),
            size => size.into(),
        };
        data = data.get(usize::try_from(size).ok().filter(|&size| size >= 8)?..)?;
        if data.is_empty() {
            return Some(kind);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAGMENT: &[u8] = b"\0\0\0\x08styp\0\0\0\x09moofx\0\0\0\x0bmdatxyz";

    #[test]
    fn detects_cut_packets_and_fragments() {
        let packets = [TS_SYNC_BYTE; 2 * TS_PACKET_BYTES];
        assert!(!is_cut(&packets) && is_cut(&packets[1..]));
        assert!(!is_cut(FRAGMENT) && !is_cut(b"WEBVTT\n"));
        assert!((8..FRAGMENT.len()).all(|end| is_cut(&FRAGMENT[..end])));
    }

    #[test]
    fn content_counts_before_the_extension() {
        assert_eq!(container("0.ts", FRAGMENT), Container::Fmp4);
        assert_eq!(container("0.VTT?a=b.c", b"?"), Container::Vtt);
        assert_eq!(container("segment", b"?"), Container::Ts);
    }
}
