//! Inputs with several parts. Unlike a length field, a separator stays valid when a mutation inserts or removes bytes.

const SEPARATOR: &[u8] = b"\xfe|\xfd|";

pub(crate) fn join<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> Vec<u8> {
    parts.into_iter().map(|part| part.as_ref().to_vec()).collect::<Vec<_>>().join(SEPARATOR)
}

/// Returns the first part, and the rest if there is one.
pub(crate) fn first(input: &[u8]) -> (&[u8], Option<&[u8]>) {
    match input.windows(SEPARATOR.len()).position(|window| window[0] == SEPARATOR[0] && window == SEPARATOR) {
        Some(at) => (&input[..at], Some(&input[at + SEPARATOR.len()..])),
        None => (input, None),
    }
}

pub(crate) fn split(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(first(input)), |(_, rest)| rest.map(first)).map(|(part, _)| part)
}

/// Returns the parts two at a time, such as a header and its tail.
pub(crate) fn pairs(input: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut parts = split(input);
    std::iter::from_fn(move || Some((parts.next()?, parts.next().unwrap_or_default())))
}
