//! Tests the output and exit codes of `opus-testnet figures`.

use std::{
    fs,
    process::{Command, Output},
};

use tempfile::TempDir;

/// Runs `figures fig2` with one draw in a directory without data.
fn fig2(folder: &TempDir, args: &[&str], required: bool) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_opus-testnet"));
    command
        .current_dir(folder.path())
        .env("OPUS_DATA", "nowhere")
        .env("OPUS_REQUIRE_DATA", if required { "1" } else { "0" })
        .args(["figures", "fig2", "--draws", "1", "--out", "out"])
        .args(args);
    command.output().expect("the program was built")
}

#[test]
fn missing_data_skips_original_graphs_with_a_notice() {
    let folder = TempDir::new().unwrap();
    let output = fig2(&folder, &[], false);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert!(
        stderr.contains("SKIP: the original graphs are missing"),
        "{stderr}"
    );
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(
        stdout.contains("transit-stub: 6 generated networks"),
        "{stdout}"
    );
    let mut names: Vec<String> = fs::read_dir(folder.path().join("out"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    let expected = ["cost.csv", "cost.svg", "rdp.csv", "rdp.svg"];
    assert_eq!(
        names,
        expected.map(|panel| format!("fig2-transit-stub-{panel}"))
    );
    let svg = fs::read_to_string(folder.path().join("out/fig2-transit-stub-cost.svg")).unwrap();
    assert!(
        svg.contains("1 draws each") && !svg.contains("NaN"),
        "{svg}"
    );
}

#[test]
fn missing_required_data_exits_with_2() {
    let folder = TempDir::new().unwrap();
    for (args, required) in [(["--data", "elsewhere"].as_slice(), false), (&[], true)] {
        let output = fig2(&folder, args, required);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(output.stdout.is_empty());
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(stderr.contains("cannot read"), "{stderr}");
    }
    assert!(!folder.path().join("out").exists(), "nothing was written");
}

/// Returns the numeric columns of the CSV rows of `series`.
fn rows(csv: &str, series: &str) -> Vec<Vec<f64>> {
    let of_series = csv.lines().filter_map(|line| line.strip_prefix(series));
    of_series
        .map(|row| {
            row.split(',')
                .skip(1)
                .map(|value| value.parse().unwrap())
                .collect()
        })
        .collect()
}

#[test]
#[ignore = "slow"]
fn protocol_series_meets_alpha_and_tracks_central_cost() {
    let folder = TempDir::new().unwrap();
    let args = ["--protocol", "--graphs", "1", "--alphas", "1.25,inf"];
    let output = fig2(&folder, &args, false);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let read = |panel: &str| {
        let file = folder.path().join(format!("out/fig2-transit-stub-{panel}"));
        fs::read_to_string(file).unwrap()
    };
    let (cost, rdp) = (read("cost.csv"), read("rdp.csv"));
    let protocol = rows(&cost, "protocol");
    assert_eq!(protocol.len(), 2, "{cost}");
    for row in protocol {
        let central = rows(&cost, "central");
        let reference = central
            .iter()
            .find(|reference| reference[0] >= row[0])
            .unwrap();
        assert!(
            (row[2] / reference[2] - 1.0).abs() < 0.15,
            "{row:?} {reference:?}"
        );
        // No tree is cheaper than the lower bound.
        assert!(row[2] >= row[4] - 1e-6, "{row:?}");
    }
    let late = rows(&rdp, "protocol");
    assert!(late[0][4] <= 1.25 * 1.001, "{late:?}");
    assert!(
        late[1][2] > late[0][2],
        "delays must be higher without a bound: {late:?}"
    );
    let svg = read("cost.svg");
    assert!(
        svg.contains("protocol, relative to the minimum spanning tree"),
        "{svg}"
    );
}
