//! The files and records of models, and the responses of an inference server.

use star_models::{Datatype, Model, Record, Tensor, decoders};

use crate::parts;

pub(crate) fn npy(input: &[u8]) -> bool {
    let Ok(tensor) = decoders::npy(input) else { return false };
    drop(tensor.to_json());
    assert_eq!(decoders::npy(&tensor.to_npy()), Ok(tensor));
    true
}

pub(crate) fn npy_seeds() -> Vec<Vec<u8>> {
    let npy = |datatype, shape: &[usize], data: &[u8]| {
        Tensor { name: "x".into(), datatype, shape: shape.into(), data: data.into() }.to_npy()
    };
    let replaced = |mut file: Vec<u8>, old: &[u8], new: &[u8]| {
        let at = file.windows(old.len()).position(|window| window == old).expect("the header has the text");
        file[at..at + new.len()].copy_from_slice(new);
        file
    };
    let matrix = npy(Datatype::Fp16, &[2, 3], &[60; 12]);
    let strings = npy(Datatype::Bytes, &[1], b"\x04\0\0\0a\0\0\0");
    vec![replaced(matrix.clone(), b"False", b"True "), replaced(strings.clone(), b"|S4", b"<U1"), matrix, strings]
}

pub(crate) fn onnx(input: &[u8]) -> bool {
    decoders::onnx(input).is_ok()
}

pub(crate) fn onnx_seeds() -> Vec<Vec<u8>> {
    vec![include_bytes!("../../../examples/models/xor.onnx").into()]
}

/// A configuration that is accepted must give a record that can be read again.
pub(crate) fn pbtxt(input: &[u8]) -> bool {
    let Ok(Ok(config)) = str::from_utf8(input).map(decoders::pbtxt) else { return false };
    let record = Record { model: Some(Model { push: "p".into(), config, files: Vec::new() }), ..Record::default() };
    assert!(self::record(&serde_json::to_vec(&record).expect("a record has a JSON form")));
    true
}

pub(crate) fn pbtxt_seeds() -> Vec<Vec<u8>> {
    vec![
        include_bytes!("../../../examples/models/linear/config.pbtxt").into(),
        br#"parameters { key: "a" value < string_value: 'b\x41\101\u00e9' "c" > }; rate: -1.5f, mask: 0x10"#.into(),
    ]
}

pub(crate) fn record(input: &[u8]) -> bool {
    serde_json::from_slice::<Record>(input).map(|record| record.model.as_ref().map(Model::bytes)).is_ok()
}

pub(crate) fn record_seeds() -> Vec<Vec<u8>> {
    let file = |bytes| star_models::File { path: "1/model.onnx".into(), bytes, part_bytes: 4, xxh3: "00".into() };
    let model = Model { push: "p".into(), config: serde_json::Map::new(), files: vec![file(9), file(1 << 63)] };
    let record = Record { pushes: 1, model: Some(model), pushing: Some("q".into()), removed: false };
    vec![serde_json::to_vec(&record).expect("a record has a JSON form")]
}

/// The first part is the response's JSON, and the rest is its binary data.
pub(crate) fn response(input: &[u8]) -> bool {
    let (json, data) = parts::first(input);
    let body = [json, data.unwrap_or_default()].concat();
    let Ok(tensors) = decoders::response(body, data.map(|_| json.len())) else { return false };
    for tensor in tensors {
        drop(tensor.to_json());
        let again = decoders::npy(&tensor.to_npy());
        // An empty tensor may have dimensions whose size in bytes overflows.
        assert!(tensor.data.is_empty() || again.is_ok_and(|again| again.shape == tensor.shape));
    }
    true
}

pub(crate) fn response_seeds() -> Vec<Vec<u8>> {
    let binary = br#"{"outputs":[{"name":"y","datatype":"BYTES","shape":[1],"parameters":{"binary_data_size":5}}]}"#;
    vec![
        parts::join([&binary[..], b"\x01\0\0\0a"]),
        br#"{"outputs":[{"name":"y","datatype":"BF16","shape":[2,2],"data":[1.5,null,-2,3e38]}]}"#.into(),
        br#"{"outputs":[{"name":"y","datatype":"FP16","shape":[1,0],"data":[]},{"datatype":"INT8","shape":[],"data":[1]}]}"#.into(),
        br#"{"outputs":[],"error":"no;","inputs":[{"name":"x","datatype":"FP32","shape":[-1,2]}]}"#.into(),
    ]
}
