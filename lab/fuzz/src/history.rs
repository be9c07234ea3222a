//! Recorded histories, with the checkers that read them.

use star_history::{History, linearizable};

pub(crate) fn run(input: &[u8]) -> bool {
    let Ok(history) = History::read(input) else { return false };
    let mut text = Vec::new();
    history.write(&mut text).expect("memory is writable");
    assert_eq!(History::read(&text[..]).expect("the history is valid").operations(), history.operations());
    drop(linearizable::check(&history, 1_000));
    true
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let lines = [
        r#"{"client":0,"op":"w","key":"k","value":"a","version":1,"call":1,"ret":4,"ok":true}"#,
        r#"{"client":1,"op":"r","key":"k","value":"a","version":1,"call":2,"ret":5,"ok":true}"#,
        r#"{"client":0,"op":"cas","key":"k","value":"b","version":2,"if_version":1,"call":5,"ret":7,"ok":true}"#,
        r#"{"client":1,"op":"cas","key":"k","value":"c","version":2,"if_version":1,"call":6,"ret":8,"ok":false}"#,
        r#"{"client":2,"op":"w","key":"k","value":"d","call":6}"#,
        r#"{"client":0,"op":"del","key":"k","version":3,"call":8,"ret":9,"ok":true}"#,
    ];
    vec![lines.join("\n").into()]
}
