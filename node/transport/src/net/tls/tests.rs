//! Handshakes and byte streams over a pipe, against this module and against libp2p's own TLS.

use futures::{AsyncReadExt, AsyncWriteExt, executor::block_on, future::join};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade};
use proptest::prelude::*;
use rustls::CipherSuite;
use tokio::io::{DuplexStream, duplex};
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};

use super::*;

type Pipe = Compat<DuplexStream>;

fn pipe(capacity: usize) -> (Pipe, Pipe) {
    let (one, other) = duplex(capacity);
    (one.compat(), other.compat())
}

fn identity() -> (PeerId, Keypair, Tls) {
    let keypair = Keypair::generate_ed25519();
    let tls = Tls::new(&keypair).unwrap();
    (keypair.public().to_peer_id(), keypair, tls)
}

fn connected(capacity: usize) -> (TlsStream<Pipe>, TlsStream<Pipe>) {
    let ((a, _, dialler), (b, _, listener)) = (identity(), identity());
    let (out, back) = pipe(capacity);
    let (out, back) = block_on(join(dialler.connect(out), listener.accept(back)));
    let (out, back) = (out.unwrap(), back.unwrap());
    assert_eq!((out.0, back.0), (b, a));
    (out.1, back.1)
}

#[test]
fn prefers_aes() {
    let suite = connected(4_096).0.session().negotiated_cipher_suite();
    assert_eq!(
        suite.unwrap().suite(),
        CipherSuite::TLS13_AES_128_GCM_SHA256
    );
}

#[test]
fn handshakes_with_libp2p_in_both_roles() {
    let ((our_id, _, ours), (their_id, keypair, _)) = (identity(), identity());
    let theirs = libp2p::tls::Config::new(&keypair).unwrap();
    let (out, back) = pipe(1 << 16);
    let accept = theirs.clone().upgrade_inbound(back, PROTOCOL);
    let (out, back) = block_on(join(ours.connect(out), accept));
    assert_eq!((out.unwrap().0, back.unwrap().0), (their_id, our_id));
    let (out, back) = pipe(1 << 16);
    let connect = theirs.upgrade_outbound(out, PROTOCOL);
    let (out, back) = block_on(join(connect, ours.accept(back)));
    assert_eq!((out.unwrap().0, back.unwrap().0), (our_id, their_id));
}

#[test]
fn refuses_stolen_altered_and_extra_certificates() {
    let generate = || certificate::generate(&Keypair::generate_ed25519()).unwrap();
    let ((own, key), (stolen, _)) = (generate(), generate());
    let mut altered = own.to_vec();
    *altered.last_mut().unwrap() ^= 1;
    let (_, _, honest) = identity();
    for chain in [
        vec![stolen.clone()],
        vec![altered.into()],
        vec![own, stolen],
    ] {
        let key = ring::sign::any_supported_type(&key).unwrap();
        let forger = Tls::with_key(CertifiedKey::new(chain, key)).unwrap();
        let (out, back) = pipe(1 << 16);
        assert!(
            block_on(join(honest.connect(out), forger.accept(back)))
                .0
                .is_err()
        );
        let (out, back) = pipe(1 << 16);
        assert!(
            block_on(join(forger.connect(out), honest.accept(back)))
                .1
                .is_err()
        );
    }
}

#[test]
fn writes_block_while_the_peer_does_not_read() {
    for size in [1, 12, 20_000, 1 << 20] {
        let (mut writer, _reader) = connected(4_096);
        let (bytes, mut accepted) = (vec![7; size], 0);
        while let Some(count) = futures::FutureExt::now_or_never(writer.write(&bytes)) {
            accepted += count.unwrap();
            assert!(accepted <= 192 << 10, "writes of {size} bytes");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn delivers_writes_of_any_size_in_order(
        writes in prop::collection::vec(
            (prop_oneof![1..80_usize, 1..100_000_usize], any::<bool>()),
            1..20,
        ),
        capacity in 100..100_000_usize,
    ) {
        let (mut writer, mut reader) = connected(capacity);
        let (mut sent, mut received) = (Vec::new(), Vec::new());
        let write = async {
            for (byte, (length, flushes)) in (0..).zip(writes) {
                let bytes = vec![byte; length];
                writer.write_all(&bytes).await.unwrap();
                sent.extend(bytes);
                if flushes {
                    writer.flush().await.unwrap();
                }
            }
            writer.close().await.unwrap();
        };
        block_on(join(write, reader.read_to_end(&mut received))).1.unwrap();
        prop_assert!(sent == received);
    }

    #[test]
    fn random_bytes_fail_the_handshake(bytes in prop::collection::vec(any::<u8>(), 0..2_000)) {
        let (mut out, back) = pipe(1 << 16);
        block_on(out.write_all(&bytes)).unwrap();
        block_on(out.close()).unwrap();
        prop_assert!(block_on(identity().2.accept(back)).is_err());
    }
}
