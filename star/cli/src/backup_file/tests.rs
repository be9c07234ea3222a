use super::*;

type Objects = Vec<(ObjectHeader, Bytes)>;

fn object(key: &str, version: u64, encoding: Encoding, value: &[u8]) -> (ObjectHeader, Bytes) {
    let info = ObjectInfo::plain(Version(version), value.len() as u64, encoding);
    (ObjectHeader { key: key.to_owned(), info }, Bytes::copy_from_slice(value))
}

fn sample_objects() -> Objects {
    let mut described = object("d", 9, Encoding::Json, b"4");
    let info = &mut described.0.info;
    info.modified_ms = Some(5);
    info.expires_ms = Some(6);
    info.attributes.content_type = Some("a/b".into());
    info.attributes.metadata.insert("name".into(), "value".into());
    let plain =
        [("a", 1, Encoding::Raw, &b"one"[..]), ("ä/b", 7, Encoding::Json, b"[2]"), ("c", 2, Encoding::Raw, b"")];
    plain
        .into_iter()
        .map(|(key, version, encoding, value)| object(key, version, encoding, value))
        .chain([described])
        .collect()
}

fn backup(objects: &Objects) -> Vec<u8> {
    let mut writer = Writer::new(Vec::new()).expect("a write to memory");
    for (header, value) in objects {
        writer.begin(&header.key, &header.info).and_then(|()| writer.append(value)).expect("a write to memory");
    }
    writer.finish().expect("a write to memory")
}

/// Appends the end marker and the checksum.
fn with_end(records: &[u8], count: u64) -> Vec<u8> {
    let bytes = [records, &[0; 8], &count.to_le_bytes()].concat();
    [&bytes[..], &xxhash_rust::xxh3::xxh3_64(&bytes).to_le_bytes()].concat()
}

fn verify(bytes: &[u8]) -> Result<(), CliError> {
    let mut reader = Reader::new(bytes, "it")?;
    while let Some(header) = reader.next()? {
        reader.skip_value(&header)?;
    }
    Ok(())
}

/// Reads all objects, and checks that reads by position give the same values.
fn read(bytes: &[u8]) -> Objects {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(bytes).expect("written");
    let [mut reader, mut skipper] = [(); 2].map(|()| Reader::new(bytes, "it").expect("a backup"));
    let mut objects = Vec::new();
    while let Some(header) = reader.next().expect("an intact backup") {
        skipper.next().expect("an intact backup");
        let by_position = skipper.skip_value(&header).expect("a value").map(|position| {
            let mut value = Vec::new();
            while (value.len() as u64) < header.info.size {
                value.extend_from_slice(&position.read_at(&file, value.len() as u64).expect("a block"));
            }
            Bytes::from(value)
        });
        let value = reader.read_value(&header).expect("a value");
        assert!(value == by_position, "{header:?}");
        objects.extend(value.map(|value| (header, value)));
    }
    objects
}

fn pattern(bytes: u64) -> Vec<u8> {
    (0..bytes).map(|at| (at % 251) as u8).collect()
}

#[test]
fn objects_survive_a_round_trip() {
    let mut objects = sample_objects();
    let sizes = [BLOCK_BYTES - 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 1];
    objects.extend(sizes.map(|size| object("large", size, Encoding::Raw, &pattern(size))));
    assert!(read(&backup(&objects)) == objects);
    assert!(read(&backup(&Vec::new())).is_empty());
}

#[test]
fn both_formats_are_stable() {
    let objects = vec![object("k", 7, Encoding::Json, b"[2]")];
    let records = b"STARBAK2\x07\0\0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0k[2]\x01";
    assert_eq!(backup(&objects), with_end(records, 1));

    let value = pattern(BLOCK_BYTES + 3);
    let records = [b"STARBAK1\x07\0\0\0\0\0\0\0\0\x01\0\0\0\x03\0\x10\0k", &value[..]].concat();
    assert!(read(&with_end(&records, 1)) == [object("k", 7, Encoding::Raw, &value)]);
}

#[test]
fn an_abandoned_object_is_skipped() {
    let (old, value) = object("k", 1, Encoding::Raw, &pattern(2 * BLOCK_BYTES + 5));
    let new = object("k", 2, Encoding::Raw, b"new");
    for written in [0, 1, BLOCK_BYTES as usize, value.len() - 1] {
        let mut writer = Writer::new(Vec::new()).unwrap();
        writer.begin(&old.key, &old.info).unwrap();
        writer.append(&value[..written]).unwrap();
        assert!(writer.begin(&new.0.key, &new.0.info).is_err(), "the value is incomplete");
        writer.abandon().unwrap();
        writer.begin(&new.0.key, &new.0.info).unwrap();
        writer.append(&new.1).unwrap();
        assert!(read(&writer.finish().unwrap()) == std::slice::from_ref(&new), "{written}");
    }
}

#[test]
fn truncation_and_bit_flips_anywhere_are_rejected() {
    let intact = backup(&sample_objects());
    verify(&intact).expect("an intact backup");
    for end in 0..intact.len() {
        let error = verify(&intact[..end]).expect_err("a truncated backup").message();
        assert!(error.contains(if end < 8 { "is not a Star backup" } else { "is truncated" }), "{end}: {error}");
    }
    for at in 0..intact.len() {
        for bit in 0..8 {
            let mut bytes = intact.clone();
            bytes[at] ^= 1 << bit;
            assert!(verify(&bytes).is_err(), "byte {at}, bit {bit}");
        }
    }
    let twice = [&intact[..], &intact].concat();
    assert!(verify(&twice).expect_err("two backups in one file").message().contains("trailing data"));
    let newer = [b"STARBAK3", &intact[8..]].concat();
    assert!(verify(&newer).expect_err("a newer format").message().contains("does not support"));
}
