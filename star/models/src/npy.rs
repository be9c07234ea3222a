//! `.npy` files, numpy's format for one array.

use std::fmt::Write;

use crate::tensor::{Datatype, Tensor, check_dimensions, push_string, strings};

pub(crate) const MAGIC: &[u8] = b"\x93NUMPY";
/// The header ends at a multiple of this.
const ALIGN: usize = 64;

/// Reads an array; else says what is wrong with it.
pub(crate) fn read(name: &str, file: &[u8]) -> Result<Tensor, String> {
    let cut = || "it is truncated or not an .npy file".to_owned();
    let rest = file.strip_prefix(MAGIC).ok_or_else(cut)?;
    let ([major, _minor], rest) = rest.split_first_chunk().ok_or_else(cut)?;
    let (length, rest) = if *major == 1 {
        let (length, rest) = rest.split_first_chunk().ok_or_else(cut)?;
        (usize::from(u16::from_le_bytes(*length)), rest)
    } else {
        let (length, rest) = rest.split_first_chunk().ok_or_else(cut)?;
        (u32::from_le_bytes(*length) as usize, rest)
    };
    if length > usize::from(u16::MAX) {
        return Err("its header is larger than 64 KiB".to_owned());
    }
    let (header, data) = rest.split_at_checked(length).ok_or_else(cut)?;
    let header = str::from_utf8(header).map_err(|_| cut())?;
    let field = |name: &str| header.split_once(&format!("'{name}':")).map(|(_, rest)| rest.trim_start());
    let shape = field("shape").and_then(|rest| rest.strip_prefix('(')?.split(')').next()).ok_or_else(cut)?;
    let shape = shape.split(',').map(str::trim).filter(|size| !size.is_empty()).map(str::parse);
    let shape: Vec<usize> = shape.collect::<Result<_, _>>().map_err(|_| cut())?;
    check_dimensions(&shape)?;
    let descr = field("descr").ok_or_else(cut)?;
    let descr = descr.strip_prefix('\'').and_then(|rest| rest.split('\'').next()).unwrap_or(descr);
    let (datatype, size) = kind(descr)?;
    let elements = shape.iter().try_fold(size, |all: usize, size| all.checked_mul(*size)).ok_or_else(cut)?;
    if size == 0 && !shape.contains(&0) {
        return Err(format!("its type {descr:?} has no bytes; convert it in numpy with .astype(…)"));
    }
    if data.len() != elements {
        return Err(cut());
    }
    let is_by_columns = field("fortran_order").is_some_and(|rest| rest.starts_with("True"));
    let data = if is_by_columns && shape.len() > 1 { by_rows(data, &shape, size) } else { data.to_vec() };
    let data = if datatype == Datatype::Bytes { as_strings(&data, descr, size) } else { data };
    Ok(Tensor { name: name.to_owned(), datatype, shape, data })
}

/// The type and the bytes of an element.
fn kind(descr: &str) -> Result<(Datatype, usize), String> {
    if let Some(datatype) = Datatype::of_npy(descr) {
        return Ok((datatype, datatype.bytes()));
    }
    let characters = |begin: &str| descr.strip_prefix(begin).and_then(|count| count.parse::<usize>().ok());
    if let Some(bytes) = characters("|S") {
        return Ok((Datatype::Bytes, bytes));
    }
    if let Some(bytes) = characters("<U").and_then(|count| count.checked_mul(4)) {
        return Ok((Datatype::Bytes, bytes));
    }
    Err(format!("its type {descr:?} is not supported; convert it in numpy with .astype(…)"))
}

/// Brings the elements of an array that is stored by columns into the usual order.
fn by_rows(data: &[u8], shape: &[usize], size: usize) -> Vec<u8> {
    let mut rows = Vec::with_capacity(data.len());
    let mut place = vec![0; shape.len()];
    for _ in 0..data.len().checked_div(size).unwrap_or(0) {
        let at = place.iter().zip(shape).rev().fold(0, |at, (place, length)| at * length + place) * size;
        rows.extend_from_slice(&data[at..at + size]);
        for (place, length) in place.iter_mut().zip(shape).rev() {
            *place += 1;
            if *place < *length {
                break;
            }
            *place = 0;
        }
    }
    rows
}

/// Strings of one length, filled up with zeros, as a tensor has them.
fn as_strings(data: &[u8], descr: &str, size: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for element in data.chunks(size.max(1)) {
        if descr.starts_with("<U") {
            let points = element.as_chunks::<4>().0.iter().map(|point| u32::from_le_bytes(*point));
            let text: String = points.filter_map(char::from_u32).collect();
            push_string(&mut out, text.trim_end_matches('\0').as_bytes());
        } else {
            let end = element.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            push_string(&mut out, &element[..end]);
        }
    }
    out
}

/// Writes an array.
pub(crate) fn write(tensor: &Tensor) -> Vec<u8> {
    let mut data = tensor.data.clone();
    let descr = match tensor.datatype {
        Datatype::Bytes => {
            let strings = strings(&tensor.data).unwrap_or_default();
            let longest = strings.iter().map(|string| string.len()).max().unwrap_or(0).max(1);
            data = Vec::with_capacity(strings.len() * longest);
            for (number, string) in strings.iter().enumerate() {
                data.extend_from_slice(string);
                data.resize((number + 1) * longest, 0);
            }
            format!("|S{longest}")
        }
        // The upper half of an FP32.
        Datatype::Bf16 => {
            data = tensor.data.as_chunks::<2>().0.iter().flat_map(|half| [0, 0, half[0], half[1]]).collect();
            Datatype::Fp32.npy().to_owned()
        }
        datatype => datatype.npy().to_owned(),
    };
    let mut header = format!("{{'descr': '{descr}', 'fortran_order': False, 'shape': (");
    for size in &tensor.shape {
        let _ = write!(header, "{size}, ");
    }
    header.push_str("), }");
    // numpy reads `(2, )`, but an empty shape has no comma.
    let before = MAGIC.len() + 4;
    let filled = (before + header.len() + 1).next_multiple_of(ALIGN) - before - 1;
    let header = format!("{header:filled$}\n");
    let mut file = MAGIC.to_vec();
    file.extend_from_slice(&[1, 0]);
    file.extend_from_slice(&(header.len() as u16).to_le_bytes());
    file.extend_from_slice(header.as_bytes());
    file.append(&mut data);
    file
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn file(header: &str, data: &[u8]) -> Vec<u8> {
        [MAGIC, &[1, 0], &(header.len() as u16).to_le_bytes(), header.as_bytes(), data].concat()
    }

    #[test]
    fn what_is_written_is_read() {
        for (datatype, value) in [
            (Datatype::Fp32, json!([[1.5, 2.0, 3.0]])),
            (Datatype::Int64, json!(7)),
            (Datatype::Bytes, json!(["a", "bcd", ""])),
            (Datatype::Uint8, json!([])),
        ] {
            let tensor = Tensor::from_json("x", datatype, &value).expect("it fits");
            let file = tensor.to_npy();
            assert_eq!(read("x", &file), Ok(tensor));
            assert!(read("x", &file[..file.len().saturating_sub(1)]).is_err() || value == json!([]));
        }
    }

    #[test]
    fn arrays_by_columns_and_text_are_read() {
        let columns = file("{'descr': '|u1', 'fortran_order': True, 'shape': (2, 3), }", &[1, 4, 2, 5, 3, 6]);
        assert_eq!(read("x", &columns).expect("an array").to_json(), json!([[1, 2, 3], [4, 5, 6]]));
        let text: Vec<u8> = ['g', 'ü', 'a', '\0'].iter().flat_map(|c| (*c as u32).to_le_bytes()).collect();
        let text = file("{'descr': '<U2', 'fortran_order': False, 'shape': (2,), }", &text);
        assert_eq!(read("x", &text).expect("an array").to_json(), json!(["gü", "a"]));
        let big = file("{'descr': '>f4', 'fortran_order': False, 'shape': (1,), }", &[0; 4]);
        assert!(read("x", &big).expect_err("no type of ours").contains(">f4"));
        for bad in [
            &b"x"[..],
            MAGIC,
            &file("{}", &[]),
            &file("{'descr': '<f4', 'shape': (9999999999999, 99999999999), }", &[]),
        ] {
            assert!(read("x", bad).is_err());
        }
    }
}
