//! Tests of the release format and of variant selection.

use agent_core::state::plugin::check_name;

use super::*;

fn signing_key_from_seed(seed: u8) -> SigningKey {
    SigningKey::from_seed(&[seed; 32]).0
}

fn engine_version(wasmtime: u32) -> EngineVersion {
    EngineVersion { wasmtime, revision: 1 }
}

fn release_with_variants(variants: &[(u32, &str)], key: &SigningKey) -> Release {
    let mut release = Release::new(Digest::of(b"component"), "ping", "1.0.0", "Sends pings.");
    for (wasmtime, target) in variants {
        release.add_variant(
            engine_version(*wasmtime),
            target,
            format!("code for {target} on {wasmtime}").into_bytes(),
            key,
        );
    }
    release
}

fn selected_variants(release: &Release, wasmtime: u32, trusted: &[PublicKey]) -> Result<Vec<String>, VariantError> {
    let platform = Platform { engine: engine_version(wasmtime), architecture: "aarch64", compiles: false };
    let positions = release.manifest.select_variants(&platform, trusted)?;
    Ok(positions.into_iter().map(|position| release.manifest.variants[position].to_string()).collect())
}

#[test]
fn the_manifest_gives_the_byte_range_of_each_precompiled_variant() {
    let release = release_with_variants(&[(48, "x86_64"), (48, "aarch64")], &signing_key_from_seed(1));
    let file = release.encode().unwrap();
    let (manifest, ranges) = Manifest::decode(&file[..file.len() - 20]).unwrap();
    assert_eq!(manifest, release.manifest);
    assert_eq!(&file[ranges[1].start as usize..ranges[1].end as usize], b"code for x86_64 on 48");
    assert_eq!(Release::decode(&file), Ok(release));
}

#[test]
fn the_release_file_encoding_never_changes() {
    let file = release_with_variants(&[(48, "aarch64")], &signing_key_from_seed(1)).encode().unwrap();
    assert_eq!(Digest::of(&file).hex(), "b2f1a9904f8a2ee23f7066cce5f55248a53c48455b28c55b41e0c0bfe032f210");
}

#[test]
fn a_truncated_or_modified_file_is_rejected() {
    let mut file = release_with_variants(&[(48, "aarch64")], &signing_key_from_seed(1)).encode().unwrap();
    assert!((0..file.len()).all(|length| Release::decode(&file[..length]).is_err()));
    *file.last_mut().unwrap() ^= 1;
    assert_eq!(Release::decode(&file).unwrap_err().to_string(), "the variant aarch64/48.1 in the release is damaged");
}

#[test]
fn the_largest_valid_manifest_is_within_the_manifest_size_limit() {
    let [name, version, summary] = [NAME_BYTES_MAX, VERSION_BYTES_MAX, SUMMARY_BYTES_MAX].map(|max| "x".repeat(max));
    let mut release = Release::new(Digest::of(b"component"), &name, &version, &summary);
    for number in 0..VARIANTS_PER_RELEASE_MAX {
        let engine = EngineVersion { wasmtime: u32::MAX, revision: u32::MAX };
        release.add_variant(engine, &format!("{number:032}"), vec![0; 20_000], &signing_key_from_seed(1));
    }
    assert_eq!(Release::decode(&release.encode().unwrap()), Ok(release.clone()));
    release.add_variant(
        engine_version(1),
        "large",
        vec![0; RELEASE_FILE_BYTES_MAX as usize],
        &signing_key_from_seed(1),
    );
    assert!(release.encode().unwrap_err().to_string().contains("select fewer variants with -target"));
}

#[test]
fn an_agent_also_selects_precompiled_code_for_future_wasm_engine_upgrades() {
    let all = [
        (47, "aarch64"),
        (48, PORTABLE_TARGET),
        (48, "aarch64"),
        (48, "x86_64"),
        (49, PORTABLE_TARGET),
        (50, "x86_64"),
    ];
    let release = release_with_variants(&all, &signing_key_from_seed(1));
    let trusted = [signing_key_from_seed(1).public()];
    assert_eq!(selected_variants(&release, 48, &trusted).unwrap(), ["aarch64/48.1", "portable/49.1"]);
    assert_eq!(selected_variants(&release, 49, &trusted).unwrap(), ["portable/49.1"]);
    assert_eq!(selected_variants(&release, 50, &trusted), Err(VariantError::Missing));
}

#[test]
fn engine_48_2_runs_the_code_of_48_1_until_it_has_its_own() {
    let key = signing_key_from_seed(1);
    let engine = EngineVersion { wasmtime: 48, revision: 2 };
    let selected = |release: &Release| {
        let platform = Platform { engine, architecture: "aarch64", compiles: false };
        let positions = release.manifest.select_variants(&platform, &[key.public()]).unwrap();
        positions.into_iter().map(|position| release.manifest.variants[position].to_string()).collect::<Vec<_>>()
    };
    let mut release = release_with_variants(&[(48, "aarch64")], &key);
    assert_eq!(selected(&release), ["aarch64/48.1"]);
    release.add_variant(engine, PORTABLE_TARGET, b"new code".to_vec(), &key);
    assert_eq!(selected(&release), ["portable/48.2"]);
    release.add_variant(engine, "aarch64", b"new code".to_vec(), &key);
    assert_eq!(selected(&release), ["aarch64/48.2"]);
    assert_eq!(selected_variants(&release, 48, &[key.public()]).unwrap(), ["aarch64/48.1", "aarch64/48.2"]);
    assert!(!engine_version(48).runs_code_of(engine));
}

#[test]
fn precompiled_code_is_selected_only_with_a_trusted_signature() {
    let portable = release_with_variants(&[(48, PORTABLE_TARGET)], &signing_key_from_seed(1));
    let unknown = Err(VariantError::Untrusted(SignatureError::Unknown(signing_key_from_seed(1).public())));
    assert_eq!(selected_variants(&portable, 48, &[]), unknown);
    assert_eq!(selected_variants(&portable, 48, &[signing_key_from_seed(2).public()]), unknown);
}

#[test]
fn tampering_with_a_precompiled_variant_invalidates_its_signature() {
    let changes: [fn(&mut Manifest); 4] = [
        |manifest| manifest.component = Digest::of(b"another component"),
        |manifest| manifest.variants[0].engine = engine_version(49),
        |manifest| manifest.variants[0].target = PORTABLE_TARGET.to_owned(),
        |manifest| manifest.variants[0].digest = Digest::of(b"other code"),
    ];
    for change in changes {
        let mut manifest = release_with_variants(&[(48, "aarch64")], &signing_key_from_seed(1)).manifest;
        change(&mut manifest);
        let verified = manifest.variants[0].verify(&manifest.component, &[signing_key_from_seed(1).public()]);
        assert_eq!(verified, Err(SignatureError::Forged));
    }
}

#[test]
fn precompiled_code_copied_from_an_earlier_release_keeps_its_original_signature() {
    let mut next = release_with_variants(&[(49, "aarch64")], &signing_key_from_seed(2));
    next.inherit_variants(release_with_variants(
        &[(45, "aarch64"), (46, "aarch64"), (47, "aarch64"), (48, "aarch64")],
        &signing_key_from_seed(1),
    ));
    assert_eq!(selected_variants(&next, 48, &[signing_key_from_seed(1).public()]).unwrap(), ["aarch64/48.1"]);
    assert!(matches!(
        selected_variants(&next, 48, &[signing_key_from_seed(2).public()]),
        Err(VariantError::Untrusted(_))
    ));
    assert_eq!(
        selected_variants(&next, 45, &[signing_key_from_seed(1).public()]),
        Err(VariantError::Missing),
        "only 4 engines are retained"
    );

    let mut resigned = release_with_variants(&[(48, "aarch64")], &signing_key_from_seed(2));
    resigned.inherit_variants(next);
    assert_eq!(
        selected_variants(&resigned, 48, &[signing_key_from_seed(2).public()]).unwrap(),
        ["aarch64/48.1", "aarch64/49.1"]
    );
}

#[test]
fn release_files_of_plugins_with_long_names_get_valid_and_distinct_names() {
    assert_eq!(storage_name_for_releases("ping"), "ping--release");
    let long =
        ["a".repeat(55), "a".repeat(56), "a".repeat(63), "a".repeat(64)].map(|name| storage_name_for_releases(&name));
    assert!(long.iter().all(|name| check_name(name).is_ok()));
    assert_eq!(long.iter().collect::<std::collections::BTreeSet<_>>().len(), long.len());
}
