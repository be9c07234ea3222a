"""Compares the rustdoc JSON of two trees, for scripts/check-api.sh. DESIGN/api-check.md describes the check.

python3 compare-api.py BASELINE_DIRECTORY CURRENT_DIRECTORY CRATE...
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
from pathlib import Path
from typing import Any, Dict, Iterator, NoReturn

# The structs that may gain public fields. Those that are #[non_exhaustive] need no entry.
SETTINGS = [
    "star::Options",
    "star::ClientOptions",
    "star::ServerOptions",
    "star::protocol::NodeConfig",
    "star_core::server::Limits",
    "star_core::config::Config",
    "star_core::config::ClientConfig",
    "star_core::config::ClusterConfig",
    "star_core::config::ControlConfig",
    "star_core::config::FaultsConfig",
    "star_core::config::JournalConfig",
    "star_core::config::LimitsConfig",
    "star_core::config::LogConfig",
    "star_core::config::ReplicationConfig",
    "star_core::config::ServerConfig",
    "star_core::config::ServiceConfig",
    "star_core::config::StoreConfig",
    "star_core::config::TritonConfig",
    "star_core::replication::requests::RequestLimits",
    "star_control::AgentConfig",
    "star_control::LeaseConfig",
    "star_control::PlanConfig",
    "star_control::RedisOptions",
    "star_host::HostOptions",
    "star_journal::JournalOptions",
    "star_objstore::Options",
    "star_raft::RaftOptions",
    "star_raft::RaftTimes",
    "star_readers::Options",
    "craq::CoordinatorOptions",
    "craq::CraqOptions",
    "craq::protocol::NodeConfig",
    "raft_kv::KvOptions",
]
# The enums that may gain variants at their end.
ERROR_CODES = ["star::ErrorCode"]
# Changed signatures that every old caller still fits, as pairs of the path and the new signature that the check prints.
COMPATIBLE_SIGNATURES: list[tuple[str, str]] = []

# The version of rustdoc's JSON that this script reads.
FORMAT_VERSION = 57
# The compiler implements these by itself. The others of their kind are unstable.
AUTO_TRAITS = {"Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"}

Json = Dict[str, Any]


def fail(cause: str, hint: str) -> NoReturn:
    sys.exit(f"error: {cause}\nhint: {hint}")


def kind_of(item: Json) -> str:
    return str(next(iter(item["inner"])))


def body_of(item: Json) -> Any:  # noqa: ANN401
    return item["inner"][kind_of(item)]


def read_crate(file: Path) -> Json:
    crate: Json = json.loads(file.read_bytes())
    if crate["format_version"] != FORMAT_VERSION:
        fail(
            f"{file} has format {crate['format_version']}, and this script reads format {FORMAT_VERSION}",
            "use the compiler of rust-toolchain.toml; after changing that, update the check (DESIGN/api-check.md)",
        )
    return crate


class Api:
    """Several crates, linked into one whose top-level modules they are.

    The JSON of a crate has only the name of what it re-exports from another. After linking, it has the whole item.
    """

    def __init__(self, directory: Path, roots: list[str], others: list[str]) -> None:
        """Links the crates `roots`. Of the crates `others`, only what the roots re-export becomes public."""
        self.index: dict[int, Json] = {}
        self.paths: dict[int, Json] = {}
        self.ids: dict[tuple[Any, ...], int] = {}
        self.linked = {*roots, *others}
        modules = {}
        for name in sorted(self.linked):
            file = directory / f"{name}.json"
            if not file.is_file():
                fail(f"{directory} lacks the library {name}", "restore it, or correct the list in scripts/check-api.sh")
            modules[name] = self.add_crate(name, read_crate(file))
        self.root = self.id_of("root")
        module = {"is_crate": True, "items": [modules[name] for name in roots], "is_stripped": False}
        self.index[self.root] = {
            **self.index[modules[roots[0]]],
            "id": self.root,
            "name": "api",
            "inner": {"module": module},
        }

    def id_of(self, *key: object) -> int:
        return self.ids.setdefault(key, len(self.ids))

    def add_crate(self, name: str, crate: Json) -> int:
        """Adds the items of a crate under new ids, and returns the id of its root module."""

        def new_id(old: int) -> int:
            summary = crate["paths"].get(str(old))
            if summary is None:
                return self.id_of(name, old)
            # All crates know an item by the path of its definition. Only items in function bodies can share one.
            key = (summary["kind"], *summary["path"])
            if summary["crate_id"] == 0 and owners.setdefault(key, old) != old:
                key = (name, old)
            number = self.id_of(*key)
            self.paths.setdefault(number, summary)
            return number

        def renumber(value: Any) -> Any:  # noqa: ANN401
            if isinstance(value, dict):
                return {key: renumber(part) for key, part in value.items()}
            if isinstance(value, list):
                return [renumber(part) for part in value]
            # In an item's body and visibility, every number is an id.
            return new_id(value) if type(value) is int else value

        owners: dict[tuple[Any, ...], int] = {}
        # Blanket impls follow from the others, and are most of the file.
        items = {
            item["id"]: item
            for item in crate["index"].values()
            if item["crate_id"] == 0 and not item["inner"].get("impl", {}).get("blanket_impl")
        }
        for item in items.values():
            body = body_of(item)
            if isinstance(body, dict):
                for key in {"impls", "implementations"} & body.keys():
                    body[key] = [number for number in body[key] if number in items]
            for key in ("id", "visibility", "inner"):
                item[key] = renumber(item[key])
            self.index[item["id"]] = item
        return new_id(crate["root"])

    def exports(self, module: int, globbed: tuple[int, ...] = ()) -> Iterator[tuple[str, int]]:
        """Yields the public names of a module, or the variants of an enum, each with its item."""
        body = body_of(self.index[module])
        for number in body.get("items", body.get("variants")):
            item = self.index.get(number)
            if item is None or kind_of(item) == "impl":
                continue
            if kind_of(item) != "use":
                yield item["name"], number
                continue
            use = body_of(item)
            if use["id"] not in self.index and self.paths.get(use["id"], {"path": [""]})["path"][0] in self.linked:
                fail(f"the API check cannot resolve `pub use {use['source']}`", "correct Api.add_crate in this script")
            if not use["is_glob"]:
                yield use["name"], use["id"]
            elif use["id"] in self.index and use["id"] not in globbed:
                yield from self.exports(use["id"], (*globbed, module))

    def public(self) -> dict[tuple[str, bool], int]:
        """Maps each importable path to its item. The flag marks functions, which may share a module's name."""
        found = {}

        def visit(prefix: str, modules: tuple[int, ...]) -> None:
            for name, number in self.exports(modules[-1]):
                kind = kind_of(self.index[number]) if number in self.index else None
                found[prefix + name, kind == "function"] = number
                if kind == "module" and number not in modules:
                    visit(f"{prefix}{name}::", (*modules, number))

        visit("", (self.root,))
        return found

    def shape(self, item: Json) -> tuple[str, list[Any], bool]:
        """Returns the form of a struct or variant, its own list of fields, and whether some fields are private."""
        shape = body_of(item)["kind"]
        if isinstance(shape, str):
            return "unit", [], False
        if "tuple" in shape:
            return "tuple", shape["tuple"], None in shape["tuple"]
        (content,) = shape.values()
        return "named", content["fields"], content["has_stripped_fields"]

    def fields(self, item: Json) -> list[Any]:
        return self.shape(item)[1]

    def names(self, numbers: list[int]) -> list[str]:
        return [self.index[number]["name"] for number in numbers]

    def behind_alias(self, number: int) -> int:
        """Returns the type that `type Old = New` names, or the item itself."""
        alias = self.index.get(number, {"inner": {}})["inner"].get("type_alias")
        if alias and "resolved_path" in alias["type"]:
            return self.behind_alias(alias["type"]["resolved_path"]["id"])
        return number

    def impls(self, item: Json) -> list[Json]:
        numbers = body_of(item)["implementations" if kind_of(item) == "trait" else "impls"]
        return [body_of(self.index[number]) for number in numbers]


def hide_allowed_additions(baseline: Api, current: Api) -> None:
    """Takes the new fields of settings and the new error codes out of `current`. Other changes to these types stay."""
    old_paths = baseline.public()
    new_paths = current.public()
    for path in SETTINGS + ERROR_CODES:
        if (path, False) not in old_paths:
            fail(f"the exception {path} names no released type", "correct the list in scripts/compare-api.py")
        old = baseline.index[old_paths[path, False]]
        new = current.index.get(new_paths.get((path, False), -1))
        if new is None or kind_of(new) != kind_of(old):
            continue
        if path in SETTINGS:
            names = baseline.names(baseline.fields(old))
            fields = current.fields(new)
            # The list has only public fields. A private one would break `Settings { a, ..Default::default() }`.
            fields[:] = [number for number in fields if current.index[number]["name"] in names]
        else:
            names = baseline.names(body_of(old)["variants"])
            variants = body_of(new)["variants"]
            # A variant with data would break `code as u8`.
            while variants and current.index[variants[-1]]["name"] not in names:
                if body_of(current.index[variants[-1]])["kind"] != "plain":
                    break
                del current.index[variants.pop()]


class Signatures:
    """Writes what a program can rely on in an API as text, without lifetimes and parameter names."""

    def __init__(self, api: Api, names: dict[int, str]) -> None:
        self.api = api
        # One name for each released type, the same in both trees wherever it is defined.
        self.names = names
        self.self_type = "Self"

    def join(self, values: list[Any], separator: str = ", ") -> str:
        return separator.join(filter(None, map(self.text, values)))

    def path(self, path: Json) -> str:
        item = self.api.index.get(path["id"])
        arguments = self.text(path["args"])
        if item and kind_of(item) == "type_alias" and not arguments:
            return self.text(body_of(item)["type"])
        defined = self.api.paths.get(path["id"], {"path": [path["path"]]})["path"]
        # Other crates move their definitions between private modules.
        return self.names.get(path["id"], defined[-1] if item else f"{defined[0]}::{defined[-1]}") + arguments

    def text(self, value: Any) -> str:  # noqa: ANN401
        if isinstance(value, list):
            return self.join(value, " + ")
        if not isinstance(value, dict):
            return str(value or "")
        if "id" in value and "path" in value:
            return self.path(value)
        if len(value) != 1:
            return self.join([part for key, part in value.items() if key != "lifetime"], " ")
        ((kind, part),) = value.items()
        if kind in ("lifetime", "outlives"):
            return "'static" if part == "'static" else ""
        if kind == "generic":
            return self.self_type if part == "Self" else str(part)
        if kind == "borrowed_ref":
            lifetime = "'static " if part["lifetime"] == "'static" else ""
            return f"&{lifetime}{'mut ' if part['is_mutable'] else ''}{self.text(part['type'])}"
        if kind == "raw_pointer":
            return f"*{'mut' if part['is_mutable'] else 'const'} {self.text(part['type'])}"
        if kind == "angle_bracketed":
            arguments = self.join(part["args"] + part["constraints"])
            return f"<{arguments}>" if arguments else ""
        if kind == "parenthesized":
            return f"({self.join(part['inputs'])}) -> {self.text(part['output']) or '()'}"
        if kind == "trait_bound":
            return ("?" if part["modifier"] == "maybe" else "") + self.path(part["trait"])
        if kind == "tuple":
            return f"({self.join(part)})"
        if kind in ("slice", "array"):
            return f"[{self.text(part)}]"
        if kind == "function_pointer":
            return self.function(part)
        return {"impl_trait": "impl ", "dyn_trait": "dyn "}.get(kind, "") + self.text(part)

    def bounds(self, generics: Json) -> str:
        bounds = [
            (parameter["name"], parameter["kind"]["type"]["bounds"])
            for parameter in generics["params"]
            if "type" in parameter["kind"] and not parameter["kind"]["type"]["is_synthetic"]
        ]
        for predicate in generics["where_predicates"]:
            if "bound_predicate" in predicate:
                bounds.append((self.text(predicate["bound_predicate"]["type"]), predicate["bound_predicate"]["bounds"]))
        texts = sorted(f"{name}: {self.text(bound)}" for name, some in bounds for bound in some if self.text(bound))
        return f" where {', '.join(texts)}" if texts else ""

    def parameters(self, generics: Json) -> str:
        """Writes the generic parameters that a program has to give if it gives any."""
        names = []
        for parameter in generics["params"]:
            ((kind, details),) = parameter["kind"].items()
            if kind != "lifetime" and not details.get("is_synthetic") and details["default"] is None:
                names.append(parameter["name"])
        return f"<{', '.join(names)}>" if names else ""

    def function(self, function: Json) -> str:
        inputs = [("self: " if name == "self" else "") + self.text(type_) for name, type_ in function["sig"]["inputs"]]
        output = self.text(function["sig"]["output"]) or "()"
        qualifiers = "".join(f"{word} " for word in ("async", "unsafe") if function["header"][f"is_{word}"])
        generics = function.get("generics", {"params": [], "where_predicates": []})
        return f"{qualifiers}fn{self.parameters(generics)}({', '.join(inputs)}) -> {output}{self.bounds(generics)}"

    def of_export(self, path: str, number: int) -> Iterator[tuple[str, str]]:
        if number in self.api.index:
            yield from self.of_item(path, self.api.index[number])
        else:
            defined = self.api.paths.get(number, {"path": [""]})["path"]
            yield path, f"{defined[0]}::{defined[-1]}"

    def of_item(self, path: str, item: Json) -> Iterator[tuple[str, str]]:
        """Yields each property of an item and of its members, as a name and a text that must not change."""
        kind = kind_of(item)
        body = body_of(item)
        is_exhaustive = "non_exhaustive" not in item["attrs"]
        members: list[Any] = []
        if kind == "function":
            yield path, self.function(body)
            if body["header"]["is_const"]:
                yield f"{path} as a const fn", ""
        elif kind == "struct_field":
            yield path, self.text(body)
        elif kind in ("constant", "static", "type_alias", "assoc_const"):
            yield path, f"{kind}{' mut' if body.get('is_mutable') else ''} {self.text(body['type'])}"
        elif kind == "assoc_type":
            yield path, f"type {self.text(body['type'] or body['bounds'])}"
        elif kind in ("struct", "enum", "union", "trait"):
            lifetimes = sum("lifetime" in parameter["kind"] for parameter in body["generics"]["params"])
            generics = "<'_>" * lifetimes + self.parameters(body["generics"]) + self.bounds(body["generics"])
            yield path, kind + generics
        else:
            yield path, kind

        if kind in ("struct", "variant"):
            form, members, has_private_fields = self.api.shape(item)
            if is_exhaustive and not has_private_fields:
                yield f"the complete list of the fields of {path}", " ".join([form, *sorted(self.api.names(members))])
        elif kind == "union":
            members = body["fields"]
        elif kind == "enum":
            members = body["variants"]
            if is_exhaustive:
                # Their order and numbers show in casts, in comparisons and on the wire.
                variants = []
                for number in members:
                    discriminant = body_of(self.api.index[number])["discriminant"]
                    variants.append(
                        self.api.index[number]["name"] + (f"={discriminant['value']}" if discriminant else "")
                    )
                yield f"the complete list of the variants of {path}", " ".join(variants)
        elif kind == "trait":
            members = body["items"]
            required = [number for number in members if is_required(self.api.index[number])]
            yield f"the list of the required items of {path}", " ".join(sorted(self.api.names(required)))
            yield f"the header of {path}", f"{'unsafe ' if body['is_unsafe'] else ''}trait: {self.text(body['bounds'])}"
            if body["is_dyn_compatible"]:
                yield f"dyn {path}", ""

        for number in members:
            if number is not None:
                member = self.api.index[number]
                yield from self.of_item(f"{path}::{member['name']}", member)
        if kind in ("struct", "enum", "union", "trait"):
            for impl in self.api.impls(item):
                yield from self.of_impl(path, impl)

    def of_impl(self, path: str, impl: Json) -> Iterator[tuple[str, str]]:
        self.self_type = self.text(impl["for"])
        members = [self.api.index[number] for number in impl["items"] if number in self.api.index]
        if impl["trait"] is None:
            bounds = self.bounds(impl["generics"])
            for member in members:
                for name, signature in self.of_item(f"{path}::{member['name']}", member):
                    yield name, signature + bounds
        elif not impl["is_negative"] and (not impl["is_synthetic"] or impl["trait"]["path"] in AUTO_TRAITS):
            name = f"impl {self.path(impl['trait'])} for {self.self_type}"
            yield name, "impl" + self.bounds(impl["generics"])
            for member in members:
                if kind_of(member) == "assoc_type":
                    yield from self.of_item(f"{name}, type {member['name']}", member)
        self.self_type = "Self"


def is_required(item: Json) -> bool:
    """Says whether an item of a trait has no default."""
    default = {"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind_of(item)]
    return not body_of(item)[default]


def breaking_changes(baseline: Api, current: Api) -> list[str]:
    """Describes each path and each property of `baseline` that `current` lacks or has changed."""
    old_paths = baseline.public()
    new_paths = current.public()
    old_names: dict[int, str] = {}
    new_names: dict[int, str] = {}
    # An item has the same properties under each of its paths, so it is compared once, under the shortest.
    pairs: dict[tuple[int, int], str] = {}
    changes = set()
    for key in sorted(old_paths, key=lambda key: (key[0].count("::"), key)):
        if key not in new_paths:
            changes.add(f"{key[0]} is gone")
            continue
        old = old_paths[key]
        new = new_paths[key]
        if old not in baseline.index or kind_of(baseline.index[old]) != "type_alias":
            new = current.behind_alias(new)
            old_names.setdefault(old, new_names.setdefault(new, key[0]))
        pairs.setdefault((old, new), key[0])

    old_signatures = Signatures(baseline, old_names)
    new_signatures = Signatures(current, new_names)
    for (old, new), path in pairs.items():
        now = dict(new_signatures.of_export(path, new))
        for name, was in dict(old_signatures.of_export(path, old)).items():
            if name not in now:
                changes.add(f"{name} is gone")
            elif now[name] != was and (name, now[name]) not in COMPATIBLE_SIGNATURES:
                changes.add(f"{name} changed\n    was: {was}\n    now: {now[name]}")
    return sorted(changes)


def find_planted_changes(directory: Path) -> None:
    """Fails unless the comparison finds the changes that are planted in a copy of `star` and `star_client`."""
    before = Api(directory, ["star"], ["star_client"])
    after = Api(directory, ["star"], ["star_client"])
    paths = {path: number for (path, _), number in after.public().items()}

    for impl in after.impls(after.index[paths["star::StarClient"]]):
        if impl["trait"] is None:
            impl["items"] = [number for number in impl["items"] if after.index[number]["name"] != "get"]
        elif impl["trait"]["path"] == "Send":
            impl["is_negative"] = True
    exports = body_of(after.index[paths["star"]])["items"]
    exports[:] = [number for number in exports if body_of(after.index[number]).get("name") != "Page"]
    for number in after.fields(after.index[paths["star::Object"]]):
        after.index[number]["inner"] = {"struct_field": {"primitive": "bool"}}
    # What only the earlier copy lacks is new. Both copies have the same ids.
    del before.index[body_of(before.index[paths["star::CasOutcome"]])["variants"].pop()]
    del before.index[before.fields(before.index[paths["star::Object"]]).pop()]

    expected = [
        "star::StarClient::get is gone",
        "impl core::Send for star::StarClient is gone",
        "star::Page is gone",
        "star::Object::value changed",
        "the variants of star::CasOutcome changed",
        "the fields of star::Object changed",
    ]
    findings = "\n".join(breaking_changes(before, after))
    for finding in expected:
        if finding not in findings:
            print(findings, file=sys.stderr)
            fail(f"the API check missed a planted change: {finding}", "repair scripts/compare-api.py")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("baseline", type=Path)
    parser.add_argument("current", type=Path)
    parser.add_argument("crates", nargs="+")
    arguments = parser.parse_args()

    # The JSON has millions of objects and no cycles, so collections would only take time.
    gc.disable()
    find_planted_changes(arguments.baseline)
    baseline = Api(arguments.baseline, arguments.crates, [])
    # A released item may have moved into a new crate.
    current = Api(arguments.current, arguments.crates, [file.stem for file in arguments.current.glob("*.json")])
    hide_allowed_additions(baseline, current)
    findings = "\n".join(breaking_changes(baseline, current))
    if findings:
        print(findings, file=sys.stderr)
        fail(
            "these changes break programs that were written against the last release (see above)",
            "keep the released item, and add the new one beside it; DESIGN/api-check.md lists the exceptions",
        )


if __name__ == "__main__":
    main()
