//! Real media servers as sources, and the way of an encoder's declarations to real players.

use std::{fs, net::TcpStream};

use crate::{
    bench::{eventually, is_isolated, require_programs, run, until},
    ffmpeg::probe,
    http::{get_text, offers, playlist, variants},
    machine::Network,
};

const CAMERA: &str = "ffmpeg -nostdin -v error -re -f lavfi -i testsrc2=s=160x90:r=10 -re -f lavfi \
    -i sine=400 -re -f lavfi -i sine=1000 -map 0 -map 1 -c:v libx264 -preset ultrafast -g 10 \
    -c:a aac -aac_coder fast";

/// The speaker is within the video, which is listed twice.
const LANGUAGES: &str = r#"#EXTM3U
#EXT-X-SESSION-DATA:DATA-ID="org.example",VALUE="a,URI=b"
#EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID="a",NAME="Speaker",LANGUAGE="en",DEFAULT=YES
#EXT-X-MEDIA:TYPE=AUDIO,GROUP-ID="a",NAME="Interpreter",LANGUAGE="de",URI="de.m3u8"
#EXT-X-MEDIA:TYPE=CLOSED-CAPTIONS,GROUP-ID="c",NAME="Text",INSTREAM-ID="CC1"
#EXT-X-STREAM-INF:BANDWIDTH=9,AUDIO="a",CLOSED-CAPTIONS="c"
hi.m3u8
#EXT-X-STREAM-INF:BANDWIDTH=8,AUDIO="a"
hi.m3u8
"#;

/// Each writes the language `LANG` of `URL` to the file `OUT`, as unsigned bytes at 44.1 kHz.
const PLAYERS: [&str; 3] = [
    "ffmpeg -nostdin -v error -i URL -map 0:a:m:language:LANG -flush_packets 1 -f u8 OUT",
    "mpv --vo=null --alang=LANG --audio-format=u8 --ao=pcm --ao-pcm-file=OUT URL",
    "gst-launch-1.0 souphttpsrc location=URL ! hlsdemux name=d d.src_PAD ! decodebin ! \
     audioconvert dithering=none ! audio/x-raw,format=U8 ! filesink location=OUT",
];

const MEDIAMTX: &str = "{rtsp: no, webrtc: no, srt: no, paths: {all_others: }, hlsVariant: KIND, \
    authInternalUsers: [{user: any, permissions: [{action: publish}]}, \
    {user: team, pass: secret, permissions: [{action: read}]}]}";
const NGINX: &str = "load_module /usr/lib/nginx/modules/ngx_rtmp_module.so; daemon off; user root;
    master_process off; pid pid; events {} rtmp { access_log off; server { listen 1935;
    application live { live on; hls on; hls_path hls; hls_nested on; hls_fragment 1s; } } }";

#[test]
fn declarations_reach_viewers_and_recordings() {
    run(async {
        let network = Network::new();
        let media = "#EXTM3U\n#EXT-X-CUE-IN\n#EXT-X-PROGRAM-DATE-TIME:2001-01-01T01:00:00+0100\n\
            #EXT-X-DATERANGE:ID=\"t\",START-DATE=\"2001-01-01T00:00:00Z\",X-A=1\n\
            #EXTINF:1,\n0.ts\n#EXTINF:1,\n0.ts\n";
        fs::write(network.path("0.ts"), vec![0; 100_000]).unwrap();
        for (name, text) in [("all", LANGUAGES), ("hi.m3u8", media), ("de.m3u8", media)] {
            fs::write(network.path(name), text).unwrap();
        }
        let studio = network.machine("studio").await;
        let source = studio.source("all").await;
        let volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay(&source.app, "--keep talk").await;
        offers(&relay.url, 2).await;
        let served = async |name| {
            let url = format!("{}/{name}?alone", relay.url);
            eventually(name, async || get_text(&url).await).await
        };
        let text = served("hi.m3u8").await;
        let date = &text.split_once("DATE-TIME:").unwrap().1[..24];
        let range = format!("#EXT-X-DATERANGE:ID=\"t\",START-DATE=\"{date}\",X-A=1\n");
        for (name, part) in [("index.m3u8", LANGUAGES), ("hi.m3u8", &range)] {
            assert_eq!(served(name).await.matches(part).count(), 1, "{name}");
            let recorded = || fs::read_to_string(network.path("talk").join(name));
            until(part, async || recorded().is_ok_and(|it| it.contains(part))).await;
        }
        assert_eq!(source.process.log().matches("#EXT-X-CUE-IN").count(), 1);
    });
}

#[test]
#[ignore = "needs ffmpeg, mpv, gst-launch-1.0"]
fn ffmpeg_mpv_and_gstreamer_play_both_languages() {
    run(async {
        require_programs(&["ffmpeg", "mpv", "gst-launch-1.0"]);

        let network = Network::new();
        let (listed_once, _) = LANGUAGES.rsplit_once('#').unwrap();
        fs::write(network.path("all"), listed_once).unwrap();
        let outputs = "-hls_time 1 hi.m3u8 -map 2 -aac_coder fast -hls_time 1 de.m3u8";
        let _camera = network.start(&format!("{CAMERA} {outputs}"));
        let studio = network.machine("studio").await;
        let source = studio.source("all").await;
        let volunteer = network.machine("volunteer").await;
        let relay = volunteer.relay(&source.app, "").await;
        offers(&relay.url, 4).await;
        for (language, pad, hertz) in [("en", "0", 400), ("de", "1", 1_000)] {
            for player in PLAYERS {
                let line = player.replace("URL", &format!("{}/index.m3u8", relay.url));
                let line = line.replace("LANG", language).replace("PAD", pad);
                let mut player = network.start(&line);
                let sound = || {
                    fs::read(network.path("OUT"))
                        .ok()
                        .filter(|it| it.len() > 60_000)
                };
                let sound = eventually(&line, async || sound()).await;
                let second = sound.windows(2).rev().take(44_100);
                let waves = second.filter(|it| it[0] < 128 && it[1] >= 128).count();
                assert!(waves.abs_diff(hertz) < hertz / 4, "{line}: {waves} Hz");
                player.kill().await;
                fs::remove_file(network.path("OUT")).unwrap();
            }
        }
    });
}

#[test]
#[ignore = "long: takes a minute; needs namespaces, ffmpeg, mediamtx, nginx with RTMP"]
fn event_continues_when_the_camera_reconnects_to_real_servers() {
    run(async {
        assert!(is_isolated(), "the servers have fixed ports");
        let url = "http://team:secret@127.0.0.1:8888/live/a/index.m3u8?token=secret";
        let kinds = ["mpegts", "fmp4", "lowLatency"];
        let servers = kinds.map(|it| ("mediamtx conf", MEDIAMTX.replace("KIND", it), url));
        let nginx = (
            "nginx -p . -e log -c conf",
            NGINX.into(),
            "hls/a/index.m3u8",
        );
        for (line, config, from) in servers.into_iter().chain([nginx]) {
            let network = Network::new();
            fs::write(network.path("conf"), config).unwrap();
            let mut server = network.start(line);
            until(line, async || TcpStream::connect("127.0.0.1:1935").is_ok()).await;
            let publish = format!("{CAMERA} -f flv rtmp://127.0.0.1/live/a");
            let mut camera = network.start(&publish);
            let studio = network.machine("studio").await;
            let source = studio.source(from).await;
            let volunteer = network.machine("volunteer").await;
            let mut relay = volunteer.relay(&source.app, "--keep talk").await;
            let index = eventually(line, async || variants(&relay.url).await).await;
            camera.kill().await;
            let _camera = network.start(&publish.replace("-g", "-vf hflip -b:a 32k -g"));
            until("three segments after a discontinuity", async || {
                let listed = playlist(&index[0]).await.unwrap_or_default();
                listed
                    .iter()
                    .rev()
                    .skip(2)
                    .any(|it| it.follows_discontinuity)
            })
            .await;
            relay.process.stop().await;
            let recording = index[0].replace(&relay.url, "talk");
            assert!(probe(&network, &recording).await.1 >= 30);
            assert!(!source.process.log().contains("secret"));
            server.kill().await;
        }
    });
}
