//! The inputs and outputs of models, as the `/v2` protocol encodes them.

use serde_json::{Value, json};

use crate::{
    ModelError, npy,
    tensor::{Datatype, Tensor, flatten_any},
    triton::Answer,
};

/// An input with this prefix takes the key of the object that is to be the input with the rest of its name.
const KEY_OF: &str = "star:";

/// The limit of values in tensors that come as JSON. Each takes about 100 bytes of memory.
const JSON_VALUES_MAX: usize = 10_000_000;

/// What a model is given under a name.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// An `.npy` file: what to call it in errors, and its bytes.
    Npy(String, Vec<u8>),
    /// Nested lists, as the model's type.
    Json(Value),
    /// The key of an array in the store, which the model reads itself: see [`Triton::takes_key`](crate::Triton::takes_key).
    Key(String),
}

impl Input {
    /// The contents of a file: `.npy` or JSON.
    pub fn of_file(path: &str, bytes: Vec<u8>) -> Result<Self, ModelError> {
        if bytes.starts_with(npy::MAGIC) {
            return Ok(Self::Npy(path.to_owned(), bytes));
        }
        let text = star_core::text::decode_exact(&bytes).ok();
        let json = text.and_then(|text| star_core::bounded::json::parse(text.as_bytes(), JSON_VALUES_MAX).ok());
        json.map(Self::Json).ok_or_else(|| {
            ModelError::wrong(
                format!("{path} is neither an .npy file nor JSON of at most {JSON_VALUES_MAX} values in UTF-8"),
                "save it with numpy: np.save(file, array)",
            )
        })
    }

    /// An object of the store, which must be an array.
    pub fn of_object(key: &str, value: &[u8]) -> Result<Self, ModelError> {
        if value.starts_with(npy::MAGIC) {
            return Ok(Self::Npy(format!("{key:?}"), value.to_vec()));
        }
        let cure = "write it in Python with store.set_array(key, array), or as a file: `star set KEY @array.npy`";
        Err(ModelError::wrong(format!("the object {key:?} is not an array"), cure))
    }
}

/// What a model takes under a name. A size of -1 stands for any.
#[derive(Debug)]
pub(crate) struct Wanted {
    name: String,
    datatype: Option<Datatype>,
    shape: Vec<i64>,
}

pub(crate) fn wanted(about: &Answer) -> Vec<Wanted> {
    let about = about.json();
    let inputs = about["inputs"].as_array().into_iter().flatten();
    let inputs = inputs.map(|input| Wanted {
        name: input["name"].as_str().unwrap_or_default().to_owned(),
        datatype: input["datatype"].as_str().and_then(Datatype::of_name),
        shape: input["shape"].as_array().into_iter().flatten().filter_map(Value::as_i64).collect(),
    });
    inputs.collect()
}

/// The input that takes the key of an array for another one.
pub(crate) fn key_input<'a>(name: &str, wanted: &'a [Wanted]) -> Option<&'a Wanted> {
    let is_it = |input: &&Wanted| input.name.strip_prefix(KEY_OF) == Some(name);
    wanted.iter().find(is_it).filter(|input| input.datatype == Some(Datatype::Bytes))
}

/// Inputs for people: `x (FP32 [-1,4]) or x=star:KEY, y (INT64 [1])`.
pub(crate) fn all(wanted: &[Wanted]) -> String {
    if wanted.is_empty() {
        return "inputs that the server does not describe".to_owned();
    }
    let one = |input: &Wanted| {
        let name = &input.name;
        let or_key = key_input(name, wanted).map_or(String::new(), |_| format!(" or {name}=star:KEY"));
        format!("{name} ({} {}){or_key}", input.datatype.map_or("any", Datatype::name), json!(input.shape))
    };
    let takes_data = |input: &&Wanted| !input.name.starts_with(KEY_OF);
    wanted.iter().filter(takes_data).map(one).collect::<Vec<_>>().join(", ")
}

/// The key of an array, for a model that reads it itself.
fn key(model: &str, name: &str, key: &str, wanted: &[Wanted]) -> Result<Tensor, ModelError> {
    let Some(input) = key_input(name, wanted) else {
        let cure = format!("it takes {}", all(wanted));
        return Err(ModelError::wrong(format!("model {model:?} takes no key for input {name:?}"), cure));
    };
    // One key, in as many dimensions as the model has there.
    let value = input.shape.iter().fold(json!(key), |value, _| json!([value]));
    Tensor::from_json(&input.name, Datatype::Bytes, &value).map_err(|why| ModelError::wrong(why, "use another key"))
}

/// An input as the model takes it.
pub(crate) fn tensor(model: &str, name: &str, input: &Input, wanted: &[Wanted]) -> Result<Tensor, ModelError> {
    let known = wanted.iter().find(|input| input.name == name);
    // Some servers do not say what their models take.
    if known.is_none() && !wanted.is_empty() {
        return Err(ModelError::wrong(
            format!("model {model:?} has no input {name:?}"),
            format!("it takes {}", all(wanted)),
        ));
    }
    let datatype = known.and_then(|input| input.datatype);
    let (tensor, what) = match input {
        Input::Npy(path, bytes) => (npy::read(name, bytes), path.as_str()),
        Input::Json(value) => {
            (Tensor::from_json(name, datatype.unwrap_or_else(|| Datatype::guess(value)), value), "the value")
        }
        Input::Key(text) => return key(model, name, text, wanted),
    };
    let cure = || format!("model {model:?} takes {}", all(wanted));
    let mut tensor =
        tensor.map_err(|why| ModelError::wrong(format!("{what} does not fit input {name:?}: {why}"), cure()))?;
    if let Some(datatype) = datatype.filter(|datatype| *datatype != tensor.datatype) {
        let what = format!(
            "input {name:?} of model {model:?} is {}, and {what} is {}",
            datatype.name(),
            tensor.datatype.name()
        );
        let numpy = datatype.name().to_lowercase().replace("fp", "float");
        return Err(ModelError::wrong(what, format!("convert it in numpy: array.astype(\"{numpy}\")")));
    }
    if let Some(Wanted { shape, .. }) = known {
        if tensor.shape.is_empty() && shape[..] == [1] {
            // Triton has no scalars.
            tensor.shape = vec![1];
        }
        let fits = |(wanted, size): (&i64, &usize)| *wanted < 0 || *wanted == *size as i64;
        if shape.len() != tensor.shape.len() || !shape.iter().zip(&tensor.shape).all(fits) {
            let (wanted, is) = (json!(shape), json!(tensor.shape));
            let what = format!("input {name:?} of model {model:?} has the shape {wanted}, and {what} has {is}");
            return Err(ModelError::wrong(what, "-1 stands for any length; the first dimension is often the batch"));
        }
    }
    Ok(tensor)
}

/// The body of a request, and the length of its JSON part if tensors follow.
pub(crate) fn request(tensors: &[Tensor], as_binary: bool) -> (Vec<u8>, Option<usize>) {
    let inputs = tensors.iter().map(|tensor| {
        let mut input = json!({"name": tensor.name, "datatype": tensor.datatype.name(), "shape": tensor.shape});
        if as_binary {
            input["parameters"] = json!({"binary_data_size": tensor.data.len()});
        } else {
            input["data"] = tensor.values().into();
        }
        input
    });
    // Some models for KServe copy the `id` into their answer. KServe refuses an answer without one.
    let mut request = json!({"id": "star", "inputs": inputs.collect::<Vec<_>>()});
    if !as_binary {
        return (request.to_string().into_bytes(), None);
    }
    request["parameters"] = json!({"binary_data_output": true});
    let mut body = request.to_string().into_bytes();
    let json_bytes = body.len();
    tensors.iter().for_each(|tensor| body.extend_from_slice(&tensor.data));
    (body, Some(json_bytes))
}

pub(crate) fn outputs(answer: &Answer) -> Result<Vec<Tensor>, String> {
    let json_bytes = answer.json_bytes.unwrap_or(answer.body.len());
    let (text, mut data) = answer.body.split_at_checked(json_bytes).ok_or("the response is truncated")?;
    let text: Value = star_core::bounded::json::parse(text, JSON_VALUES_MAX).map_err(|error| error.to_string())?;
    let mut tensors = Vec::new();
    for output in text["outputs"].as_array().ok_or("the response has no outputs")? {
        let name = output["name"].as_str().unwrap_or_default();
        let datatype = output["datatype"].as_str().unwrap_or_default();
        let datatype =
            Datatype::of_name(datatype).ok_or_else(|| format!("output {name:?} has the type {datatype:?}"))?;
        let shape = output["shape"].as_array().into_iter().flatten().filter_map(Value::as_u64);
        let shape: Vec<_> = shape.map(|size| size as usize).collect();
        crate::tensor::check_dimensions(&shape).map_err(|why| format!("output {name:?}: {why}"))?;
        let mut tensor = Tensor { name: name.to_owned(), datatype, shape, data: Vec::new() };
        match output["parameters"]["binary_data_size"].as_u64() {
            Some(bytes) => tensor.data = data.split_off(..bytes as usize).ok_or("the response is truncated")?.to_vec(),
            None => flatten_any(&output["data"], datatype, &mut tensor.data)?,
        }
        if !tensor.is_whole() {
            return Err(format!("the data of output {name:?} does not fit its shape {}", output["shape"]));
        }
        tensors.push(tensor);
    }
    Ok(tensors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_are_checked_before_they_are_sent() {
        let wanted = [Wanted { name: "x".into(), datatype: Some(Datatype::Fp32), shape: vec![-1, 2] }];
        let check = |name: &str, input: &Input| match tensor("m", name, input, &wanted) {
            Ok(tensor) => tensor.to_json().to_string(),
            Err(error) => format!("{error}; {}", error.cure().expect("a cure")),
        };
        assert_eq!(check("x", &Input::Json(json!([[1, 2]]))), "[[1.0,2.0]]");
        assert!(check("y", &Input::Json(json!(1))).ends_with("no input \"y\"; it takes x (FP32 [-1,2])"));
        assert!(check("x", &Input::Json(json!([1, 2]))).contains("has the shape [-1,2], and the value has [2]"));
        assert!(check("x", &Input::Json(json!([["a", 2]]))).contains("\"a\" is not a valid FP32"));
        let doubles = Tensor::from_json("", Datatype::Fp64, &json!([[1, 2]])).expect("it fits").to_npy();
        let said = check("x", &Input::of_file("in.npy", doubles).expect("an array"));
        assert!(said.contains("is FP32, and in.npy is FP64") && said.contains("astype(\"float32\")"), "{said}");
    }

    #[test]
    fn a_key_is_an_input_of_its_own() {
        let about = json!({"inputs": [
            {"name": "x", "datatype": "FP32", "shape": [-1, 2]},
            {"name": "star:x", "datatype": "BYTES", "shape": [-1, 1]},
            {"name": "y", "datatype": "INT64", "shape": [1]},
        ]});
        let wanted = wanted(&Answer { status: 200, json_bytes: None, body: about.to_string().into() });
        assert_eq!(all(&wanted), "x (FP32 [-1,2]) or x=star:KEY, y (INT64 [1])");
        let key = Input::Key("a/b".to_owned());
        let sent = tensor("m", "x", &key, &wanted).expect("it takes keys");
        assert_eq!((sent.name.as_str(), sent.to_json()), ("star:x", json!([["a/b"]])));
        let refused = tensor("m", "y", &key, &wanted).expect_err("it takes none");
        assert_eq!(refused.to_string(), "model \"m\" takes no key for input \"y\"");
    }

    #[test]
    fn both_forms_of_answers_are_understood() {
        let tensor = Tensor::from_json("y", Datatype::Int32, &json!([[1, 2]])).expect("it fits");
        let (body, none) = request(std::slice::from_ref(&tensor), false);
        let text = String::from_utf8(body).expect("text").replace("inputs", "outputs");
        let answer = |json_bytes, body| Answer { status: 200, json_bytes, body };
        assert_eq!(outputs(&answer(none, text.into())), Ok(vec![tensor.clone()]));
        let (body, json_bytes) = request(std::slice::from_ref(&tensor), true);
        let (text, data) = body.split_at(json_bytes.expect("a length"));
        let text = String::from_utf8_lossy(text).replace("inputs", "outputs").into_bytes();
        let whole = answer(Some(text.len()), [&text, data].concat());
        assert_eq!(outputs(&whole), Ok(vec![tensor]));
        assert!(outputs(&answer(Some(text.len()), [&text, &data[1..]].concat())).is_err());
    }

    #[test]
    fn answers_of_mlserver_and_kserve_are_understood() {
        for (body, value) in [
            // MLServer 1.7.1, with numbers of 16 bits.
            (
                r#"{"model_name":"echo","id":"2dcdd066-3526-4df2-8ed9-7aa098969a20","parameters":{},"outputs":[
                    {"name":"a","shape":[2,2],"datatype":"FP16","parameters":{"content_type":"np"},
                    "data":[1.0,0.0999755859375,65504.0,4.0]}]}"#,
                json!([[1.0, 0.099_975_586], [65504.0, 4.0]]),
            ),
            // MLServer 1.7.1, with a table that lacks a value.
            (
                r#"{"model_name":"frame","id":"631e7322-fe4c-4f1c-8643-0ec6c7b57584","parameters":{"content_type":"pd"},
                    "outputs":[{"name":"half","shape":[2,1],"datatype":"FP64","data":[null,6.0]}]}"#,
                json!([["NaN"], [6.0]]),
            ),
            // KServe 0.21.0, with NaN and infinity.
            (
                r#"{"model_name":"echo","model_version":null,"id":"star","parameters":null,"outputs":[
                    {"name":"a","shape":[2,2],"datatype":"FP32","parameters":null,"data":[1.0,null,null,4.0]}]}"#,
                json!([[1.0, "NaN"], ["NaN", 4.0]]),
            ),
        ] {
            let outputs = outputs(&Answer { status: 200, json_bytes: None, body: body.into() });
            assert_eq!(outputs.expect("an answer")[0].to_json(), value);
        }
        assert_eq!(request(&[], false).0, br#"{"id":"star","inputs":[]}"#);
        let missing = r#"{"outputs":[{"name":"a","shape":[1],"datatype":"FP32"}]}"#;
        assert!(outputs(&Answer { status: 200, json_bytes: None, body: missing.into() }).is_err());
    }
}
