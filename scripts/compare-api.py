"""Compares a tree's rustdoc JSON with the released API, for scripts/check-api.sh. See DESIGN/api-check.md.

python3 compare-api.py [--record] RELEASED_FILE JSON_DIRECTORY CRATE...
"""

from __future__ import annotations

import argparse
import gc
import json
import re
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Dict, Iterator, NoReturn, Tuple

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
# An importable path. The flag marks functions, which may share a module's name.
PathKey = Tuple[str, bool]


def fail(cause: str, hint: str) -> NoReturn:
    sys.exit(f"error: {cause}\nhint: {hint}")


def kind_of(item: Json) -> str:
    return str(next(iter(item["inner"])))


def body_of(item: Json) -> Any:  # noqa: ANN401
    return item["inner"][kind_of(item)]


def is_hidden(item: Json) -> bool:
    return {"other": "#[doc(hidden)]"} in item["attrs"]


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
        # Whether items marked #[doc(hidden)] are left out of paths and signatures.
        self.skips_hidden = False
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

    def skips(self, number: int) -> bool:
        return self.skips_hidden and number in self.index and is_hidden(self.index[number])

    def exports(self, module: int, globbed: tuple[int, ...] = ()) -> Iterator[tuple[str, int]]:
        """Yields the public names of a module, or the variants of an enum, each with its item."""
        body = body_of(self.index[module])
        for number in body.get("items", body.get("variants")):
            item = self.index.get(number)
            if item is None or kind_of(item) == "impl" or self.skips(number):
                continue
            if kind_of(item) != "use":
                yield item["name"], number
                continue
            use = body_of(item)
            if use["id"] not in self.index and self.paths.get(use["id"], {"path": [""]})["path"][0] in self.linked:
                fail(f"the API check cannot resolve `pub use {use['source']}`", "correct Api.add_crate in this script")
            if self.skips(use["id"]):
                continue
            if not use["is_glob"]:
                yield use["name"], use["id"]
            elif use["id"] in self.index and use["id"] not in globbed:
                yield from self.exports(use["id"], (*globbed, module))

    def public(self) -> dict[PathKey, int]:
        """Maps each importable path to its item."""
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
        return [body_of(self.index[number]) for number in numbers if not self.skips(number)]


@dataclass
class Promise:
    """A released item: its paths, of which the first names it, and the properties that it must keep."""

    paths: list[PathKey]
    properties: dict[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.paths[0][0]


def read_promises(file: Path) -> list[Promise]:
    """Reads what `write_promises` has written."""
    promises: list[Promise] = []
    for line in file.read_text().splitlines():
        if line.startswith("\t"):
            _, name, text = (line + "\t").replace("@", promises[-1].name).split("\t")[:3]
            promises[-1].properties[name] = text
        elif not line.startswith("#"):
            promises.append(Promise([(path.rstrip("()"), path.endswith("()")) for path in line.split()]))
    return promises


def write_promises(file: Path, promises: list[Promise]) -> None:
    lines = ["# The released Rust API, from `scripts/check-api.sh --record`. @ stands for an item's first path."]
    for promise in sorted(promises, key=lambda promise: promise.paths[0]):
        lines.append(" ".join(path + "()" * is_function for path, is_function in promise.paths))
        for name, text in sorted(promise.properties.items()):
            lines.append(whole_path(promise.name).sub("@", f"\t{name}\t{text}".rstrip("\t")))
    file.write_text("\n".join(lines) + "\n")


def whole_path(path: str) -> re.Pattern[str]:
    return re.compile(rf"(?<![\w:]){path}(?!\w)")


def hide_allowed_additions(promises: list[Promise], current: Api) -> None:
    """Takes the new fields of settings and the new error codes out of `current`. Other changes to these types stay."""
    released = {key: promise for promise in promises for key in promise.paths}
    new_paths = current.public()
    for path in SETTINGS + ERROR_CODES:
        if (path, False) not in released:
            fail(f"the exception {path} names no released type", "correct the list in scripts/compare-api.py")
        old = released[path, False]
        names = {name[len(old.name) + 2 :] for name in old.properties if name.startswith(f"{old.name}::")}
        new = current.index.get(new_paths.get((path, False), -1))
        if new is None or not old.properties[old.name].startswith(kind_of(new)):
            continue
        if path in SETTINGS:
            fields = current.fields(new)
            # The list has only public fields. A private one would break `Settings { a, ..Default::default() }`.
            fields[:] = [number for number in fields if current.index[number]["name"] in names]
        else:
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
            if number is not None and not self.api.skips(number):
                member = self.api.index[number]
                yield from self.of_item(f"{path}::{member['name']}", member)
        if kind in ("struct", "enum", "union", "trait"):
            for impl in self.api.impls(item):
                yield from self.of_impl(path, impl)

    def of_impl(self, path: str, impl: Json) -> Iterator[tuple[str, str]]:
        self.self_type = self.text(impl["for"])
        numbers = [number for number in impl["items"] if number in self.api.index and not self.api.skips(number)]
        members = [self.api.index[number] for number in numbers]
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


def promises_of(api: Api, earlier: list[Promise]) -> list[Promise]:
    """Returns what a release of `api` promises: all that is not #[doc(hidden)], and all earlier promises."""
    first_paths = {promise.paths[0]: promise for promise in earlier}
    released_paths = {key for promise in earlier for key in promise.paths}
    paths = api.public()
    api.skips_hidden = True
    promised_paths = released_paths | api.public().keys()

    # All paths of an item have the same properties, which are listed under its earlier name or its shortest path.
    promises: dict[int, Promise] = {}
    for key in sorted(promised_paths, key=lambda key: (key not in first_paths, key[0].count("::"), key)):
        promises.setdefault(paths[key], Promise([])).paths.append(key)
    names = {number: promise.name for number, promise in promises.items() if api.behind_alias(number) == number}
    signatures = Signatures(api, names)
    for number, promise in promises.items():
        api.skips_hidden = True
        promise.properties = dict(signatures.of_export(promise.name, number))
        api.skips_hidden = False
        kept = first_paths.get(promise.paths[0], promise).properties
        promise.properties.update(pair for pair in signatures.of_export(promise.name, number) if pair[0] in kept)
    return list(promises.values())


def breaking_changes(promises: list[Promise], current: Api) -> list[str]:
    """Describes each promised path and property that `current` lacks or has changed."""
    paths = current.public()
    names: dict[int, str] = {}
    # Two released types may have become one.
    merged: dict[str, str] = {}
    compared: list[tuple[Promise, int]] = []
    changes: set[str] = set()
    for promise in promises:
        changes.update(f"{key[0]} is gone" for key in promise.paths if key not in paths)
        numbers = [paths[key] for key in promise.paths if key in paths]
        if numbers and not promise.properties[promise.name].startswith("type_alias"):
            numbers = [current.behind_alias(number) for number in numbers]
            if names.setdefault(numbers[0], promise.name) != promise.name:
                merged[promise.name] = names[numbers[0]]
        compared += [(promise, number) for number in set(numbers)]

    def renamed(text: str) -> str:
        for old, new in merged.items():
            text = whole_path(old).sub(new, text)
        return text

    signatures = Signatures(current, names)
    for promise, number in compared:
        now = dict(signatures.of_export(renamed(promise.name), number))
        for name, was in ((renamed(name), renamed(text)) for name, text in promise.properties.items()):
            if name not in now:
                changes.add(f"{name} is gone")
            elif now[name] != was and (name, now[name]) not in COMPATIBLE_SIGNATURES:
                changes.add(f"{name} changed\n    was: {was}\n    now: {now[name]}")
    return sorted(changes)


def find_planted_changes(directory: Path) -> None:
    """Fails unless the comparison finds the breaks that are planted in a copy of `star` and `star_client`."""
    before = Api(directory, ["star"], ["star_client"])
    after = Api(directory, ["star"], ["star_client"])
    paths = {path: number for (path, _), number in after.public().items()}

    # A later release hides `delete`, which stays promised. It adds `get_many` as a hidden method, which may go again.
    first_release = promises_of(before, [])
    next(one for one in first_release if one.name == "star::StarClient").properties.pop("star::StarClient::get_many")
    for impl in before.impls(before.index[paths["star::StarClient"]]):
        for method in (before.index[number] for number in impl["items"] if number in before.index):
            if method["name"] in ("delete", "get_many"):
                method["attrs"].append({"other": "#[doc(hidden)]"})

    for impl in after.impls(after.index[paths["star::StarClient"]]):
        if impl["trait"] is None:
            removed = ("get", "delete", "get_many")
            impl["items"] = [number for number in impl["items"] if after.index[number]["name"] not in removed]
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
        "star::StarClient::delete is gone",
        "impl core::Send for star::StarClient is gone",
        "star::Page is gone",
        "star::Object::value changed",
        "the variants of star::CasOutcome changed",
        "the fields of star::Object changed",
    ]
    findings = "\n".join(breaking_changes(promises_of(before, first_release), after))
    if "get_many" in findings:
        fail("the API check has taken a new hidden method for a promise", "repair scripts/compare-api.py")
    for finding in expected:
        if finding not in findings:
            print(findings, file=sys.stderr)
            fail(f"the API check missed a planted change: {finding}", "repair scripts/compare-api.py")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--record", action="store_true", help="after the check, record the tree's API as released")
    parser.add_argument("released", type=Path)
    parser.add_argument("current", type=Path)
    parser.add_argument("crates", nargs="+")
    arguments = parser.parse_args()

    # The JSON has millions of objects and no cycles, so collections would only take time.
    gc.disable()
    find_planted_changes(arguments.current)
    promises = read_promises(arguments.released)

    def load() -> Api:
        # A released item may have moved into a new crate.
        return Api(arguments.current, arguments.crates, [file.stem for file in arguments.current.glob("*.json")])

    current = load()
    hide_allowed_additions(promises, current)
    findings = "\n".join(breaking_changes(promises, current))
    if findings:
        print(findings, file=sys.stderr)
        fail(
            "these changes break programs that were written against the last release (see above)",
            "keep the released item, and add the new one beside it; DESIGN/api-check.md lists the exceptions",
        )
    if arguments.record:
        write_promises(arguments.released, promises_of(load(), promises))


if __name__ == "__main__":
    main()
