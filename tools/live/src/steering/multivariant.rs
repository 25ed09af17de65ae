//! The multivariant playlist: every track at every pathway.

use std::collections::BTreeSet;

use super::pathway_id;
use crate::{
    playlist::attributes::{GROUPS, attribute, rewrite},
    segment::{Declaration, TrackKind},
    window::Snapshot,
};

/// Renders the playlist of the event `name`. `own` and `backups` are base URLs.
///
/// This relay's URIs are relative, so they work under any of its names. With `backups` = `None`,
/// the playlist has no content steering.
pub(crate) fn multivariant(
    name: &str,
    snapshot: &Snapshot,
    own: &str,
    backups: Option<&[&str]>,
) -> String {
    let mut lines = vec!["#EXTM3U".to_owned()];
    let layout = layout(snapshot);
    let kinds = [TrackKind::Rendition, TrackKind::Variant];
    let general = layout
        .iter()
        .filter(|it| kinds.iter().all(|&kind| list_of(it, kind).is_none()));
    lines.extend(general.map(|it| it.tag.clone()));
    let own_id = pathway_id(own);
    if backups.is_some() {
        lines.push(format!(
            "#EXT-X-CONTENT-STEERING:SERVER-URI=\"steering.json\",PATHWAY-ID=\"{own_id}\""
        ));
    }
    let backup = |url: &&str| (pathway_id(url), format!("{url}/{name}/"));
    let others = backups.unwrap_or_default().iter().map(backup);
    for (id, prefix) in std::iter::once((own_id, String::new())).chain(others) {
        let suffix = (!prefix.is_empty()).then_some(id.as_str());
        // ffmpeg needs the renditions before the variants that use them.
        for kind in kinds {
            for (list, track) in layout
                .iter()
                .filter_map(|it| Some((list_of(it, kind)?, it.track.as_ref())))
            {
                let mut uri = track.map(|track| format!("{prefix}{track}.m3u8"));
                let mut items = vec![for_pathway(list, suffix)];
                if kind == TrackKind::Rendition {
                    items.extend(uri.take().map(|uri| format!("URI=\"{uri}\"")));
                } else {
                    if attribute(list, "BANDWIDTH").is_none() {
                        let view = track.and_then(|it| snapshot.track(it));
                        let peak = view.map_or(1, |it| it.peak_bits_per_s.max(1));
                        items.insert(0, format!("BANDWIDTH={peak}"));
                    }
                    items.extend(backups.map(|_| format!("PATHWAY-ID=\"{id}\"")));
                }
                items.retain(|it| !it.is_empty());
                lines.push(format!("{}:{}", kind.tag(), items.join(",")));
                lines.extend(uri);
            }
        }
    }
    lines.join("\n") + "\n"
}

/// The announced layout if it lists exactly the announced tracks, or else one tag for each track.
fn layout(snapshot: &Snapshot) -> Vec<Declaration> {
    let tracks = snapshot.tracks.iter().map(|it| &it.track);
    let layout = snapshot.details.iter().flat_map(|it| &it.layout);
    let listed: BTreeSet<_> = layout.clone().filter_map(|it| it.track.as_ref()).collect();
    if listed == tracks.clone().map(|it| &it.name).collect() {
        return layout.cloned().collect();
    }
    let plain = tracks.map(|it| Declaration {
        tag: format!("{}:{}", it.kind.tag(), it.attributes),
        track: Some(it.name.clone()),
    });
    plain.collect()
}

fn list_of(declaration: &Declaration, kind: TrackKind) -> Option<&str> {
    let list = declaration.tag.strip_prefix(kind.tag())?;
    Some(list.trim_start_matches(':'))
}

/// Appends `suffix` to the names of groups, because each pathway needs its own.
fn for_pathway(list: &str, suffix: Option<&str>) -> String {
    rewrite(list, |key, value| {
        match suffix.zip(value.strip_suffix('"')) {
            _ if key == "PATHWAY-ID" || key == "URI" => None,
            Some((suffix, open)) if key == "GROUP-ID" || GROUPS.contains(&key) => {
                Some(format!("{open}-{suffix}\""))
            }
            _ => Some(value.to_owned()),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{segment::Track, window::TrackView};

    fn track(name: &str, kind: TrackKind, attributes: &str) -> TrackView {
        let track = Track {
            name: name.to_owned(),
            kind,
            attributes: attributes.to_owned(),
            target_s: 2,
        };
        TrackView {
            track: track.into(),
            peak_bits_per_s: 700,
            ..TrackView::holding([])
        }
    }

    #[test]
    fn each_pathway_has_every_track_and_its_own_groups() {
        let video = r#"BANDWIDTH=9,CODECS="avc1.64,mp4a.40.2",AUDIO="a",PATHWAY-ID="x""#;
        let video = track("hi", TrackKind::Variant, video);
        let audio = r#"TYPE=AUDIO,GROUP-ID="a",NAME="b,URI=c""#;
        let audio = track("en", TrackKind::Rendition, audio);
        let mut window = Snapshot::default();
        window.tracks.extend([video, audio]);
        let text = multivariant("hall1", &window, "http://own", Some(&["http://other"]));
        let playlist = m3u8_rs::parse_master_playlist_res(text.as_bytes()).unwrap();
        let uris: Vec<_> = playlist.variants.iter().map(|it| &it.uri).collect();
        assert_eq!(uris, ["hi.m3u8", "http://other/hall1/hi.m3u8"]);
        for (variant, audio) in playlist.variants.iter().zip(&playlist.alternatives) {
            assert_eq!(variant.codecs.as_deref(), Some("avc1.64,mp4a.40.2"));
            assert_eq!(variant.audio.as_ref(), Some(&audio.group_id));
            assert_eq!(audio.uri, Some(variant.uri.replace("hi.", "en.")));
            assert_eq!(audio.name, "b,URI=c");
        }
        assert_ne!(playlist.variants[0].audio, playlist.variants[1].audio);
        assert_eq!(text.matches("PATHWAY-ID").count(), 3);
    }

    #[test]
    fn lone_track_gets_its_measured_bandwidth() {
        let mut window = Snapshot::default();
        window.tracks.push(track("main", TrackKind::Variant, ""));
        assert_eq!(
            multivariant("hall1", &window, "http://own", None),
            "#EXTM3U\n#EXT-X-STREAM-INF:BANDWIDTH=700\nmain.m3u8\n"
        );
    }
}
