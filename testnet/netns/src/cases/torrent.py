"""One BitTorrent peer, for comparison. Arguments: FILE DIRECTORY OWN_ADDRESS PEER_ADDRESS...

Prints `ready`, and waits for a line of input. It then downloads FILE into DIRECTORY, prints `done`,
and seeds until its input ends.
"""

import importlib
import sys
import time
from pathlib import Path

PORT = 6881


def main(file: Path, directory: str, own: str, peers: list[str]) -> None:
    # The module has no type stubs.
    lt = importlib.import_module("libtorrent")
    files = lt.file_storage()
    lt.add_files(files, str(file))
    torrent = lt.create_torrent(files)
    lt.set_piece_hashes(torrent, str(file.parent))
    discovery = ["enable_dht", "enable_lsd", "enable_upnp", "enable_natpmp"]
    session = lt.session({"listen_interfaces": f"{own}:{PORT}", **dict.fromkeys(discovery, False)})
    info = lt.torrent_info(torrent.generate())
    handle = session.add_torrent({"ti": info, "save_path": directory})
    while handle.status().paused or "checking" in str(handle.status().state):
        time.sleep(0.05)
    print("ready", flush=True)
    sys.stdin.readline()
    for peer in peers:
        handle.connect_peer((peer, PORT))
    while not handle.status().is_seeding:
        time.sleep(0.05)
    print("done", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4:])
