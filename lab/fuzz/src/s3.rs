//! Valid inputs for the parsers of the S3 gateway.

fn seeds<const N: usize>(texts: [&str; N]) -> Vec<Vec<u8>> {
    texts.map(Vec::from).into()
}

pub(crate) fn xml_seeds() -> Vec<Vec<u8>> {
    seeds([
        "\u{feff}<?xml version=\"1.0\"?><s:Delete xmlns:s='x'><!-- c --><Key>a&amp;&#xd;<![CDATA[<]]></Key><Quiet/></s:Delete>",
        "<L><Rule><ID>a</ID><Status>Enabled</Status><Filter><And><Prefix>k</Prefix><ObjectSizeLessThan>9</ObjectSizeLessThan></And>\
         </Filter><Expiration><Days>2147483647</Days></Expiration></Rule><Rule><Status>Enabled</Status><Expiration>\
         <Date>2026-01-01T00:00:00Z</Date></Expiration><NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays>\
         </NoncurrentVersionExpiration></Rule></L>",
        "<L><Rule><Status>Enabled</Status><NoncurrentVersionExpiration><NewerNoncurrentVersions>3</NewerNoncurrentVersions>\
         </NoncurrentVersionExpiration></Rule></L>",
        "<C><CORSRule><AllowedOrigin>http://*.a</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule></C>",
    ])
}

pub(crate) fn chunk_seeds() -> Vec<Vec<u8>> {
    seeds([
        "5\r\nhello\r\nA\r\n0123456789\r\n0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n",
        "2;chunk-signature=ab\r\n\r\n\r\n0;chunk-signature=cd\r\nx-amz-checksum-sha1:AA==\n\r\nx-amz-trailer-signature:ef\r\n\r\n",
    ])
}

pub(crate) fn form_seeds() -> Vec<Vec<u8>> {
    let policy = r#"{"expiration":"2027-01-01T00:00:00Z","conditions":[{"key":"k"},["starts-with","$Key",""],["content-length-range",1,"9"]]}"#;
    let fields = [
        ("key", "k"),
        ("json", policy),
        ("policy", "e30="),
        ("AWSAccessKeyId", "id"),
        ("signature", "AA=="),
        ("file", "a\r\n--"),
    ];
    let field = |(name, value)| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{name}\"; filename=\"c:\\a;b\"\r\n\r\n{value}\r\n")
    };
    seeds([&(fields.map(field).concat() + "--b--\r\n")])
}

pub(crate) fn request_seeds() -> Vec<Vec<u8>> {
    seeds([
        "/bucket/a%20b?tagging&versionId=1\nhost: localhost:9000\nx-amz-date: 20260101T000000Z\nrange: bytes=1-18446744073709551615\n\
         authorization: AWS4-HMAC-SHA256 Credential=id/20260101/r/s3/aws4_request, SignedHeaders=host;x-amz-date, Signature=00",
        "/k?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=id%2F20260101%2Fr%2Fs3%2Faws4_request&X-Amz-Date=20260101T000000Z\
         &X-Amz-Expires=60&X-Amz-SignedHeaders=host&X-Amz-Signature=00\nhost: bucket.localhost\nif-none-match: W/\"a\", *",
        "/bucket/k?AWSAccessKeyId=id&Expires=1767225660&Signature=AA%3D%3D&x-amz-meta-a=%C3%BC&response-expires=a%26b\nrange: bytes=-3",
        "/bucket?acl\nauthorization: AWS id:AA==\ndate: Thu, 01 Jan 2026 00:00:00 GMT\nx-amz-trailer: x-amz-checksum-crc32c\n\
         content-md5: 1B2M2Y8AsgTpgAmY7PhCfg==\nif-modified-since: Thu, 01 Jan 2026 00:00:00 +0100",
        "/bucket/%2F/a//b?1712345678&w=1&w=2&v=&%FC=%zz&&Signature=x&versionId=1",
    ])
}

pub(crate) fn forwarded_seeds() -> Vec<Vec<u8>> {
    seeds([
        "10.0.0.0/8\nunknown, 198.51.100.7:4711\n10.0.0.2, ::ffff:10.0.0.3",
        "2001:db8::/32\n[2001:db9::1]:443, [2001:db8::2]",
        "::ffff:10.0.0.1/128\n::1",
    ])
}

pub(crate) fn attribute_seeds() -> Vec<Vec<u8>> {
    seeds([
        r#"{"of":[0,0],"etag":"e","parts":[[18446744073709551615,2],[1,3]],"part_checksums":["v"],"labels":{"tags":{"a":"b"}}}"#,
    ])
}

pub(crate) fn policy_seeds() -> Vec<Vec<u8>> {
    seeds([
        r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":"s3:Get*","Resource":"arn:aws:s3:::b/*"},
            {"Sid":"a","Effect":"Deny","Principal":{"AWS":["id"]},"NotAction":["s3:PutObject"],"NotResource":"arn:aws:s3:::b/p?iv*/${*}"}]}"#,
        r#"{"Statement":{"Effect":"Deny","NotPrincipal":{"AWS":"arn:aws:iam::1:user/x"},"Action":"s3:*","Resource":"*",
            "Condition":{"StringNotLikeIfExists":{"s3:prefix":["a*",1],"aws:Referer":"r"},"Bool":{"aws:SecureTransport":true}}}}"#,
        r#"{"Statement":[{"Effect":"Allow","Principal":"*","Action":["s3:ListAllMyBuckets","s3:Replicate*"],"Resource":"arn:aws:s3:::*"},
            {"Effect":"Deny","Principal":"*","Action":"s3:Get*","Resource":"*","Condition":{"NotIpAddress":{"aws:SourceIp":["10.0.0.0/8","::1"]},
            "StringEquals":{"s3:ExistingObjectTag/a":"b"},"DateLessThan":{"aws:CurrentTime":["2999-01-01T00:00:00Z","2999-01-01"]}}}]}"#,
        r#"{"Statement":{"Effect":"Deny","Principal":"*","Action":"s3:*","Resource":"*","Condition":{"Null":{"s3:VersionId":true},
            "ForAllValues:StringLike":{"s3:RequestObjectTagKeys":["a*"]},"NumericLessThanIfExists":{"s3:max-keys":10},
            "StringNotEquals":{"s3:authType":"POST","s3:RequestObjectTag/a":"b","s3:object-lock-mode":"COMPLIANCE"}}}}"#,
        r#"{"Statement":[{"Effect":"Allow","Action":["kms:Decrypt","s3:ListBucket"],"Resource":["arn:aws:kms:r","arn:aws:s3:::b"]}]}"#,
    ])
}
