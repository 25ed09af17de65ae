//! Reads an owner's folder or component, and checks it against the limits.

use std::{
    fmt::Display,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

use opus_apps::{ContentKind, Release};
use opus_fetch::{
    Digest,
    manifest::{FILES_MAX, Index, ListedFile, Manifest, PATH_BYTES_MAX, PIECE_BYTES},
};
use walkdir::WalkDir;

use crate::{
    name_hash::NameHash,
    rules::{self, HEADERS_PATH, HeaderRules, REDIRECTS_PATH, Redirects, Visited},
    secrets::SecretFiles,
};

/// Maximum entries of a folder, including directories. Links can multiply them.
const ENTRIES_MAX: usize = 4 * FILES_MAX;

/// The choices of an owner that become part of a release.
#[derive(Debug, Default)]
pub struct PackageOptions {
    /// See [`Index::is_spa`].
    pub is_spa: bool,
    /// See [`Index::env`].
    pub env: Vec<(String, String)>,
    /// Whether names that begin with a dot are included, except repositories and `.env`.
    pub has_dotfiles: bool,
}

/// A release that is ready to be uploaded. The content stays in the owner's files.
#[derive(Debug)]
pub struct Package {
    /// Its description for the spec.
    pub release: Release,
    /// Its files, sorted by path.
    pub files: Vec<ListedFile>,
    /// Paths that were left out: hidden names, and entries that are no regular files.
    pub skipped: Vec<PathBuf>,
    /// The lines of `_redirects` that have no effect, because a file has their path.
    pub overridden_lines: Vec<usize>,
    /// See [`Index::is_spa`].
    pub is_spa: bool,
    source: PathBuf,
    has_dotfiles: bool,
    headers: HeaderRules,
    manifest: Vec<Vec<u8>>,
}

/// The reason why a path cannot be deployed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
#[error("{path:?}: {problem}")]
pub struct PackageError {
    path: PathBuf,
    problem: String,
}

impl Package {
    /// Reads a folder as a site, or a file as a component. Checks all limits before it hashes.
    ///
    /// Errors: among others, the folder has a secret file.
    pub fn read(path: &Path, options: PackageOptions) -> Result<Self, PackageError> {
        let source = path.canonicalize().map_err(|error| refusal(path, error))?;
        let mut skipped = Vec::new();
        let (kind, mut files) = if source.is_dir() {
            (
                ContentKind::Site,
                list_folder(&source, options.has_dotfiles, &mut skipped)?,
            )
        } else {
            let component = check_component(&source).map_err(|error| refusal(path, error))?;
            (ContentKind::Wasm, vec![component])
        };
        for file in &mut files {
            if [REDIRECTS_PATH, HEADERS_PATH]
                .iter()
                .any(|path| path[1..] == file.path)
            {
                file.path.insert(0, '/');
            }
        }
        files.sort_by(|a, b| a.path.cmp(&b.path));
        let (headers, overridden_lines) = check_rules(&source, &files)?;

        let mut secrets = SecretFiles::default();
        for file in &mut files {
            for offset in (0..file.bytes).step_by(PIECE_BYTES) {
                let piece = read_piece(&source, file, offset)?;
                if offset == 0 {
                    secrets.examine(&file.path, &piece);
                }
                file.pieces.push(Digest::of(&piece));
            }
        }
        if !secrets.is_empty() {
            let problem = format!("would publish {secrets}; move secret files out of the folder");
            return Err(refusal(path, problem));
        }

        let release = Release {
            kind,
            manifest: [0; 32],
            files: u32::try_from(files.len()).unwrap_or(u32::MAX),
            bytes: files.iter().map(|file| file.bytes).sum(),
        };
        let package = Self {
            release,
            files,
            skipped,
            overridden_lines,
            is_spa: options.is_spa,
            source,
            has_dotfiles: options.has_dotfiles,
            headers,
            manifest: Vec::new(),
        };
        package.with_options(options)
    }

    /// The same source with other options. Reads it again only if they select other files.
    pub fn with_options(mut self, options: PackageOptions) -> Result<Self, PackageError> {
        if options.has_dotfiles != self.has_dotfiles {
            return Self::read(&self.source, options);
        }

        self.is_spa = options.is_spa;
        let index = Index {
            is_spa: options.is_spa,
            env: options.env,
            pages: Vec::new(),
        };
        self.manifest = index.encode_with(&self.files);
        Index::decode(&self.manifest[0]).map_err(|error| {
            refusal(
                &self.source,
                format!("its paths or --env are too long: {error}"),
            )
        })?;
        self.release.manifest = Digest::of(&self.manifest[0]).0;
        Ok(self)
    }

    /// Errors: it changes a file that the `live` release lets browsers keep, and its own rules do
    /// not withdraw that promise.
    pub fn check_immutable(
        &self,
        live: &Manifest,
        live_headers: &HeaderRules,
    ) -> Result<(), PackageError> {
        let changed = self.files.iter().find(|file| {
            !file.path.starts_with('/')
                && live.file(&file.path).is_some_and(|old| old != *file)
                && is_immutable(&file.path, live_headers)
                && is_immutable(&file.path, &self.headers)
        });

        let problem = "has changed, but was served as immutable, so browsers keep the old one; \
                       rename it, or give it Cache-Control: no-cache in _headers";
        changed.map_or(Ok(()), |file| {
            Err(refusal(&path_of(&self.source, &file.path), problem))
        })
    }

    /// Reads all pieces, one at a time. Errors: a file has changed since [`Self::read`].
    pub fn pieces(&self) -> impl Iterator<Item = Result<Vec<u8>, PackageError>> {
        let content = self.files.iter().flat_map(move |file| {
            let offsets = (0..).step_by(PIECE_BYTES);
            file.pieces
                .iter()
                .zip(offsets)
                .map(move |(digest, offset)| {
                    let piece = read_piece(&self.source, file, offset)?;
                    if Digest::of(&piece) != *digest {
                        let problem =
                            "has changed meanwhile; deploy again when the build has ended";
                        return Err(refusal(&path_of(&self.source, &file.path), problem));
                    }
                    Ok(piece)
                })
        });
        self.manifest.iter().cloned().map(Ok).chain(content)
    }
}

fn refusal(path: &Path, problem: impl Display) -> PackageError {
    PackageError {
        path: path.to_owned(),
        problem: problem.to_string(),
    }
}

fn path_of(source: &Path, listed: &str) -> PathBuf {
    // Collecting removes the slash after a component, whose path in the list is empty.
    source
        .join(listed.trim_start_matches('/'))
        .components()
        .collect()
}

/// Rules for a particular host do not count, since a deployment knows none.
fn is_immutable(path: &str, headers: &HeaderRules) -> bool {
    let url = Visited {
        is_tls: true,
        host: "",
        path,
    };
    let changes = headers.apply(url).unwrap_or_default();

    match changes
        .iter()
        .rfind(|change| change.name == "cache-control")
    {
        Some(change) => (change.value.iter()).any(|value| value.contains("immutable")),
        None => NameHash::of(path) == NameHash::Certain,
    }
}

/// Returns the rules for headers, and the lines of redirects that one of the sorted `files`
/// overrides.
fn check_rules(
    source: &Path,
    files: &[ListedFile],
) -> Result<(HeaderRules, Vec<usize>), PackageError> {
    let exists = |path: &str| {
        files
            .binary_search_by(|file| file.path.as_str().cmp(path))
            .is_ok()
    };
    let read = |listed| {
        let mut bytes = Vec::new();
        if exists(listed) {
            File::open(path_of(source, listed))?
                .take(rules::FILE_BYTES_MAX as u64 + 1)
                .read_to_end(&mut bytes)?;
        }
        io::Result::Ok(bytes)
    };

    let headers = read(HEADERS_PATH)
        .and_then(|bytes| Ok(HeaderRules::parse(&bytes)?))
        .map_err(|error| refusal(&path_of(source, HEADERS_PATH), error))?;
    let redirects = read(REDIRECTS_PATH)
        .and_then(|bytes| Ok(Redirects::parse(&bytes)?))
        .map_err(|error| refusal(&path_of(source, REDIRECTS_PATH), error))?;

    let has_file = |path: &str| {
        ["", ".html", "/index.html"]
            .iter()
            .any(|suffix| exists([path, suffix].concat().trim_start_matches('/')))
    };
    let overridden = redirects.unforced().filter(|(_, path)| has_file(path));
    Ok((headers, overridden.map(|(line, _)| line).collect()))
}

fn read_piece(source: &Path, listed: &ListedFile, offset: u64) -> Result<Vec<u8>, PackageError> {
    let path = path_of(source, &listed.path);
    let left = usize::try_from(listed.bytes - offset).unwrap_or(PIECE_BYTES);
    let mut piece = vec![0; left.min(PIECE_BYTES)];
    let read = File::open(&path).and_then(|mut file| {
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(&mut piece)
    });
    read.map(|()| piece).map_err(|error| refusal(&path, error))
}

fn is_hidden(relative: &Path, has_dotfiles: bool) -> bool {
    relative.iter().any(|name| match name.as_encoded_bytes() {
        b".well-known" => false,
        b".git" | b".hg" | b".svn" | b".env" => true,
        name => name.starts_with(if has_dotfiles { b".env." } else { b"." }),
    })
}

/// Lists the files below the canonical path `root`, without their digests.
fn list_folder(
    root: &Path,
    has_dotfiles: bool,
    skipped: &mut Vec<PathBuf>,
) -> Result<Vec<ListedFile>, PackageError> {
    let mut files = Vec::new();
    let mut total_bytes = 0_u64;
    let mut walk = WalkDir::new(root)
        .follow_links(true)
        .min_depth(1)
        .into_iter();
    for visited in 0.. {
        let Some(entry) = walk.next() else { break };
        let path = entry
            .as_ref()
            .map_or_else(walkdir::Error::path, |it| Some(it.path()));
        let path = path.unwrap_or(root).to_owned();
        let relative = path.strip_prefix(root).unwrap_or(&path);
        if visited == ENTRIES_MAX {
            return Err(refusal(root, "has more than 400,000 files and folders"));
        }
        // Editors leave hidden links that lead nowhere.
        if is_hidden(relative, has_dotfiles) {
            skipped.push(relative.to_owned());
            if entry.is_ok_and(|it| it.file_type().is_dir()) {
                walk.skip_current_dir();
            }
            continue;
        }
        if path.is_symlink() {
            check_link(root, &path, has_dotfiles).map_err(|problem| refusal(&path, problem))?;
        }
        let metadata =
            entry
                .and_then(|it| it.metadata())
                .map_err(|error| match error.io_error() {
                    Some(error) => refusal(&path, error),
                    None => refusal(&path, "is a link that forms a loop; remove it"),
                })?;
        if metadata.is_file() {
            let text = relative.to_str().filter(|it| it.len() <= PATH_BYTES_MAX);
            let problem = "is not UTF-8, or longer than 1,024 bytes; rename it";
            files.push(ListedFile {
                path: text.ok_or_else(|| refusal(&path, problem))?.to_owned(),
                bytes: metadata.len(),
                pieces: Vec::new(),
            });
            total_bytes = total_bytes.saturating_add(metadata.len());
        } else if !metadata.is_dir() {
            skipped.push(relative.to_owned());
        }
        if files.len() > FILES_MAX {
            return Err(refusal(
                root,
                "has more than 100,000 files, the limit of a site",
            ));
        }
        if total_bytes > ContentKind::Site.bytes_max() {
            return Err(refusal(root, "has more than 4 GiB, the limit of a site"));
        }
    }
    if files.is_empty() {
        return Err(refusal(root, "has no files to serve; build the site first"));
    }
    Ok(files)
}

fn check_link(root: &Path, link: &Path, has_dotfiles: bool) -> Result<(), &'static str> {
    let target = link
        .canonicalize()
        .map_err(|_| "is a link that leads nowhere; remove it")?;
    match target.strip_prefix(root) {
        Err(_) => Err("is a link that leaves the folder; replace it with a copy, or remove it"),
        Ok(inner) if is_hidden(inner, has_dotfiles) => {
            Err("is a link to a hidden name; replace it with a copy")
        }
        Ok(_) => Ok(()),
    }
}

/// Catches the common mistakes at once. The holders' compilers validate the rest.
fn check_component(path: &Path) -> io::Result<ListedFile> {
    const HANDLER: &[u8] = b"wasi:http/incoming-handler@0.2";
    let metadata = path.metadata()?;
    if metadata.len() > ContentKind::Wasm.bytes_max() {
        return Err(io::Error::other(
            "has more than 64 MiB, the limit of a component",
        ));
    }
    let bytes = if metadata.is_file() {
        opus_text::file::read(
            path,
            usize::try_from(metadata.len()).map_err(io::Error::other)?,
        )?
    } else {
        Vec::new()
    };
    let problem = if bytes.starts_with(b"\0asm\x01\0\0\0") {
        "is a core module, not a component; build it for the world wasi:http/proxy"
    } else if !bytes.starts_with(b"\0asm") {
        "is neither a folder nor a WebAssembly component; for a site, name its folder"
    } else if !bytes.windows(HANDLER.len()).any(|it| it == HANDLER) {
        "is a component that does not export wasi:http/incoming-handler 0.2; build it for the \
         world wasi:http/proxy"
    } else {
        return Ok(ListedFile {
            path: String::new(),
            bytes: metadata.len(),
            pieces: Vec::new(),
        });
    };
    Err(io::Error::other(problem))
}
