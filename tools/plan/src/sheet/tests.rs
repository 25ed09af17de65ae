//! One matrix in the forms in which it gets saved.

use super::*;
use crate::text::decode;

const PLAIN: &str = "0 1200.5 20\n1200.5 0 1.125\n20 1.125 0\n";
const NAMED: &str =
    "site,Köln,New York,C\nKöln,0,1200.5,20\nNew York,1200.5,0,1.125\nC,20,1.125,0\n";

fn parse(text: &str) -> Result<Sheet, String> {
    let text = decode(text.as_bytes()).map_err(|error| error.to_string())?;
    Sheet::parse(text).map_err(|error| error.to_string())
}

fn sheet(names: &[&str]) -> Sheet {
    let names: Vec<String> = names.iter().map(|&name| name.to_owned()).collect();
    Sheet {
        matrix: Matrix::parse(PLAIN).unwrap(),
        names: Some(names).filter(|names| !names.is_empty()),
    }
}

#[test]
fn reads_every_separator_and_decimal_mark() {
    let texts = [
        PLAIN.replace(' ', ","),
        PLAIN.replace(' ', ", ").replace('\n', ",\r\n\r\n"),
        PLAIN.replace(' ', ";").replace('\n', "\r"),
        PLAIN.replace(' ', ";").replace('.', ","),
        PLAIN.replace(' ', "\t").replace('.', ","),
        PLAIN.replace('.', ","),
        "sep=;\n0;1.200,5;20\n1 200,5;0;1,125\n;;\n20 ms;1,125;0".to_owned(),
        "0,\"1,200.5\",20\n\"1200,5\",0,1.125\n20,1.125,0".to_owned(),
        ",1200.5,20\n1200.5,0,1.125\n20,1.125,0".to_owned(),
        ",1200.5,20\n1200.5,,1.125\n20,1.125,".to_owned(),
        "Delays\n\n,0,1200.5,20\n,1200.5,-,1.125\n,,,0\n,,,".to_owned(),
    ];
    for text in texts {
        assert_eq!(parse(&text), Ok(sheet(&[])), "{text}");
    }
}

#[test]
fn takes_names_from_first_row_or_column() {
    let texts = [
        NAMED.to_owned(),
        NAMED.replace("site", ""),
        NAMED.replace("site,", ""),
        NAMED.replace("site,Köln,New York,C\n", ""),
        NAMED.replace("site,Köln", "SITE,KÖLN"),
        NAMED.replace("site,Köln", "site,Ko\u{308}ln"),
        NAMED.replace(',', "\t"),
        NAMED.replace(',', ";").replace('.', ","),
        NAMED.replace("New York", "\"New York\"").replace(',', "  "),
        NAMED.replace("New York", "\"New\nYork\""),
        NAMED.replace("New York", "\"New York\"").replace(',', ", "),
        NAMED
            .replace("New York", "\"New York\"")
            .replace("site", "\"\"")
            .replace(',', " \t"),
        format!("```csv\n  # a,\"b\n\"Delays\n# of probes\"\n{NAMED}```"),
        format!(
            "RTT, measured\n\n{}",
            NAMED.replace("C\n", "C\n,ms,ms,ms\n")
        ),
        format!("Köln,New York,C\n{}", PLAIN.replace(' ', ",")),
        ",Köln,New York,C\n1,0,1200.5,20\n2,1200.5,0,1.125\n3,20,1.125,0".to_owned(),
        ",C,Köln,New York\nKöln,20,0,1200.5\nNew York,1.125,1200.5,0\nC,0,20,1.125".to_owned(),
        ",Köln,New York,C\nKöln,,,\nNew York,1200.5,,\nC,20,1.125,".to_owned(),
    ];
    for text in texts {
        assert_eq!(
            parse(&text),
            Ok(sheet(&["Köln", "New York", "C"])),
            "{text}"
        );
    }
}

#[test]
fn quoted_name_keeps_separators_and_quotes() {
    let text = NAMED
        .replace(',', ", ")
        .replace("New York", "\"a, \"\"b\"\", c\"");
    assert_eq!(parse(&text), Ok(sheet(&["Köln", "a, \"b\", c", "C"])));
}

#[test]
fn numbers_and_addresses_can_be_names() {
    for names in [["0", "1", "2"], ["10.0.0.1", "192.168.100.200", "7"]] {
        for corner in ["", "id"] {
            let text = NAMED
                .replace("Köln", names[0])
                .replace("New York", names[1]);
            let text = text.replace('C', names[2]).replace("site", corner);
            assert_eq!(parse(&text), Ok(sheet(&names)), "{text}");
        }
    }
}

#[test]
fn decodes_marked_utf16_and_refuses_other_encodings() {
    let marked = format!("\u{feff}{NAMED}");
    let encodings: [Vec<u8>; 3] = [
        marked.clone().into_bytes(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for bytes in encodings {
        assert_eq!(decode(&bytes).unwrap(), NAMED);
    }

    let unmarked: Vec<u8> = NAMED.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [&unmarked[..], b"site,K\xf6ln"] {
        let error = decode(bytes).unwrap_err().to_string();
        assert!(error.starts_with("line 1: ") && error.ends_with("as UTF-8"));
    }

    let workbook = decode(b"PK\x03\x04").unwrap_err();
    assert!(workbook.to_string().contains("save it as CSV"));
}

#[test]
fn other_cells_decide_between_decimals_and_thousands() {
    let first = |text| parse(text).map(|sheet| sheet.matrix.rtt_ms(0, 1));
    assert_eq!(first("0\t1,200\n1,200\t0"), Ok(1.2));
    assert_eq!(first("0;1,200;5\n1,200;0;5\n5;5;0"), Ok(1.2));
    assert_eq!(first("0\t1,200\t0.5\n1,200\t0\t5\n5\t5\t0"), Ok(1200.0));
    assert_eq!(first("0;1.200;0,5\n1.200;0;5\n5;5;0"), Ok(1200.0));
}

#[test]
fn refusals_name_the_cause() {
    let cases = [
        (
            "0\t1,200\t5\n1,200\t0\t5\n5\t5\t0",
            "\"1,200\" may have decimals or thousands",
        ),
        (",1,2\n1,,5\n2,5,", "line 1 may hold names or delays"),
        (
            "n/a,10,20\n10,0,5\n20,5,0",
            "line 1 may hold names or delays",
        ),
        ("n/a,1.5,20\n1.5,0,5\n20,5,0", "\"n/a\" is not a number"),
        (",A,B\nA,0,1\nC,1,0", "no column is named \"C\""),
        (",A,A\nA,0,1\nA,1,0", "two nodes are named \"A\""),
        ("A,B,C\n0,1,2\n1,0,3", "2 rows of 3 columns"),
        (
            ",A,B\nA,0,n/a\nB,1,0",
            "line 2, column 3: \"n/a\" is not a number",
        ),
        (",A,B\nA,0,\nB,,0", "line 2: value 2 is missing"),
        (
            "# a\n,A,\"B\nb\"\n\n# b\nA,0,1\n\"B\nb\n\",x,0",
            "line 7, column 2",
        ),
        ("0,1\n#N/A,0", "line 2, column 1: \"#N/A\" is not a number"),
        (",A,B\nA,0,1\n\"B,1,0", "line 3: a quote is not closed"),
        ("0;1\r\n\r\n-1;0", "line 3, column 1: a delay is negative"),
        (
            "0,1,2\n1,0\n2,3,0",
            "line 2: 2 values where the first row has 3",
        ),
    ];
    for (text, cause) in cases {
        let error = parse(text).unwrap_err();
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
#[ignore = "slow"]
fn no_short_text_causes_a_panic() {
    let parts = ["1", ",", "\n", "ä", "\"", " "];
    for mut code in 0..parts.len().pow(6) {
        let mut text = String::new();
        for _ in 0..6 {
            text.push_str(parts[code % parts.len()]);
            code /= parts.len();
        }
        drop(parse(&text));
    }
}
