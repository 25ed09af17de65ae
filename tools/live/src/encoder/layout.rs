//! Derives the tracks from the encoder's playlist: one for each distinct media playlist.

use std::sync::Arc;

use super::{
    location::Location,
    manifest::{Manifest, Reference},
    names::track_names,
    poll::Feed,
    update::TrackSpec,
};
use crate::{
    playlist::attributes::{GROUPS, attribute, rewrite, without},
    segment::{Declaration, TRACKS_MAX, TrackKind},
};

/// The tracks with their media playlists, and the tags that viewers get.
#[derive(Clone, Debug, Default)]
pub(super) struct Lineup {
    pub(super) tracks: Vec<(TrackSpec, Feed)>,
    pub(super) layout: Vec<Declaration>,
}

impl Lineup {
    /// Reads the playlist at `from`, which led to `base`. `known` are the current tracks.
    pub(super) fn of(
        manifest: &Manifest,
        from: &Location,
        base: &Location,
        known: &[TrackSpec],
    ) -> Result<Self, String> {
        let mut lineup = Self::default();
        let Manifest::Multivariant(references, variables) = manifest else {
            // The directory may differ at the standby's encoder, so it is no part of the name.
            let path = from.path();
            let spec = TrackSpec {
                name: track_names(&[path.rsplit('/').next().unwrap_or_default()]).remove(0),
                kind: TrackKind::Variant,
                attributes: String::new(),
            };
            // Each redirect may open a session, so the track shares that of this read.
            lineup.tracks.push((spec, Feed::at(base.clone())));
            return Ok(lineup);
        };
        let uris: Vec<_> = references
            .iter()
            .filter_map(|it| it.uri.as_deref())
            .collect();
        let mut names = track_names(&uris).into_iter();
        let mut indices = Vec::new();
        for reference in references {
            let Some((uri, name)) = reference
                .uri
                .as_ref()
                .and_then(|it| Some((it, names.next()?)))
            else {
                indices.push(None);
                continue;
            };
            let location = base
                .join(uri)
                .ok_or("the URI of a track is not an HTTP URL")?;
            let index = lineup
                .tracks
                .iter()
                .position(|it| it.1.location == location);
            indices.push(index.or(Some(lineup.tracks.len())));
            if index.is_none() {
                let main = main_listing(reference, references);
                let spec = TrackSpec {
                    name,
                    kind: main.kind(),
                    attributes: self_contained(main, references),
                };
                let imports = Arc::clone(variables);
                lineup.tracks.push((spec, Feed { location, imports }));
            }
        }
        if lineup.tracks.len() > TRACKS_MAX {
            return Err(format!(
                "it has more than {TRACKS_MAX} qualities and renditions"
            ));
        }
        if matches!(base, Location::Http(_)) {
            lineup.keep_names(known);
        }
        for (
            Reference {
                tag, attributes, ..
            },
            index,
        ) in references.iter().zip(indices)
        {
            lineup.layout.push(Declaration {
                tag: format!("{tag}:{attributes}")
                    .trim_end_matches(':')
                    .to_owned(),
                track: index.map(|it| lineup.tracks[it].0.name.clone()),
            });
        }
        Ok(lineup)
    }

    pub(super) fn lists(&self, name: &str) -> bool {
        self.tracks.iter().any(|it| it.0.name == name)
    }

    pub(super) fn feeds(&self) -> impl Iterator<Item = &Feed> {
        self.tracks.iter().map(|it| &it.1)
    }

    /// Replaces each name that `has_session` with a number, which a standby arrives at too.
    pub(super) fn number_tracks(&mut self, has_session: impl Fn(&String) -> bool) {
        for at in 0..self.tracks.len() {
            let mut names = (1..=TRACKS_MAX).map(|number| format!("track-{number}"));
            if has_session(&self.tracks[at].0.name)
                && let Some(name) = names.find(|it| !self.lists(it))
            {
                let old = Some(std::mem::replace(&mut self.tracks[at].0.name, name.clone()));
                for declaration in self.layout.iter_mut().filter(|it| it.track == old) {
                    declaration.track = Some(name.clone());
                }
            }
        }
    }

    /// A path may contain a session. A track that differs in nothing else keeps its name.
    fn keep_names(&mut self, known: &[TrackSpec]) {
        let identity =
            |it: &TrackSpec| without(&it.attributes, &["BANDWIDTH", "AVERAGE-BANDWIDTH"]);
        for old in known {
            let is_new = |spec: &TrackSpec| known.iter().all(|it| it.name != spec.name);
            if self.tracks.iter().all(|it| it.0.name != old.name)
                && let Some((spec, _)) = self
                    .tracks
                    .iter_mut()
                    .find(|(it, _)| is_new(it) && identity(it) == identity(old))
            {
                spec.name.clone_from(&old.name);
            }
        }
    }
}

/// The tag that describes a playlist with several. ffmpeg lists separate audio as a variant too.
fn main_listing<'a>(reference: &'a Reference, all: &'a [Reference]) -> &'a Reference {
    let as_audio = |of: &Reference| {
        all.iter()
            .find(|it| it.uri == of.uri && attribute(&it.attributes, "TYPE") == Some("AUDIO"))
    };
    let mut variants = all.iter().filter(|it| it.kind() == TrackKind::Variant);
    let has_video = variants.clone().any(|it| as_audio(it).is_none());
    let main = as_audio(reference).filter(|_| has_video);
    let main = main.or_else(|| variants.find(|it| it.uri == reference.uri));
    main.or_else(|| all.iter().find(|it| it.uri == reference.uri))
        .unwrap_or(reference)
}

/// The attributes for a relay that has segments of a track before the layout that lists it. It
/// then lists only tracks, each once, and players reject a reference to an absent group.
fn self_contained(reference: &Reference, all: &[Reference]) -> String {
    rewrite(&reference.attributes, |key, value| {
        if !GROUPS.contains(&key) || value == "NONE" {
            return Some(value.to_owned());
        }
        // If the variant itself contains the default, another member would play in its place.
        let members = all.iter().filter(|it| it.is_in_group(key, value));
        let is_default = |it: &Reference| attribute(&it.attributes, "DEFAULT") == Some("YES");
        let member = members.min_by_key(|it| (!is_default(it), it.uri.is_some()));
        let member = member.filter(|it| it.uri.is_some())?;
        let group = attribute(&main_listing(member, all).attributes, "GROUP-ID")?;
        Some(format!("\"{group}\""))
    })
}
