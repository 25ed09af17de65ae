//! ffmpeg as an encoder, and as a judge of what relays deliver.

use std::fs;

use crate::{
    bench::{Process, until},
    machine::Network,
};

/// Pictures per second.
pub(crate) const PICTURE_RATE: usize = 25;

/// A live encoder of `testsrc2` and a tone, with the qualities `hi` and `lo`.
pub(crate) struct Ffmpeg {
    pub(crate) process: Process,
    /// Path of the multivariant playlist, relative to the network's directory.
    pub(crate) playlist: String,
}

impl Ffmpeg {
    /// Starts to encode into the directory `colour`, and waits for the playlist. A square of that
    /// colour marks the upper left corner. `options` are those of the HLS muxer.
    pub(crate) async fn start(network: &Network, colour: &str, options: &str) -> Self {
        fs::create_dir(network.path(colour)).unwrap();
        let line = format!(
            "-nostdin -loglevel warning -re -f lavfi -i testsrc2=size=320x180:rate={PICTURE_RATE} \
             -f lavfi -i sine -t 600 -filter_complex \
             [0]drawbox=w=40:h=40:t=fill:c={colour},split[hi][full];[full]scale=160:90[lo] \
             -map [hi] -map 1 -map [lo] -map 1 -c:v libx264 -preset ultrafast -tune zerolatency \
             -threads 1 -g {PICTURE_RATE} -b:v:0 400k -b:v:1 100k -c:a aac -aac_coder fast \
             -b:a 32k -f hls -hls_list_size 30 -master_pl_name master.m3u8 {options}"
        );
        let mut command = network.command("ffmpeg".as_ref(), &line);
        command.args(["-var_stream_map", "v:0,a:0,name:hi v:1,a:1,name:lo"]);
        let mut process = network.spawn(colour, command.arg(format!("{colour}/%v.m3u8")));
        let playlist = format!("{colour}/master.m3u8");
        until("ffmpeg's playlist", async || {
            process.assert_running();
            network.path(&playlist).exists()
        })
        .await;
        Self { process, playlist }
    }
}

/// Runs ffmpeg or ffprobe, which must report no error. Returns the standard output.
pub(crate) async fn run_cleanly(network: &Network, program: &str, line: &str) -> String {
    let mut process = network.start(&format!("{program} -loglevel error {line}"));
    let output = process.succeeds().await;
    assert_eq!(process.log(), "");
    output
}

/// Decodes the first video stream of `file`. Returns its width and its number of pictures.
pub(crate) async fn probe(network: &Network, file: &str) -> (usize, usize) {
    let entries = "-show_entries stream=width,nb_read_frames";
    let line = format!("-select_streams v:0 -count_frames {entries} -of csv=p=0 {file}");
    let output = run_cleanly(network, "ffprobe", &line).await;
    let (width, pictures) = output.lines().next().unwrap().split_once(',').unwrap();
    (width.parse().unwrap(), pictures.parse().unwrap())
}
