"""The REST API, the native reads and the command line, as the superuser."""

import asyncio
import base64
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from rayqueue import aio, errors
from rayqueue.common.schemas import subjects
from rayqueue.common.schemas.schemas import parse_avro, parse_protobuf
from rayqueue.server.controller import registry as controller
from tests.common.security.support import TOKEN
from tests.server.schema_registry.support import record, reference
from tests.support.cli_support import FAILURE, Cli


def test_schema_has_one_id_in_every_subject_and_spelling(rest, name, subject):
    schema = record(name, id="int")
    schema_id = rest.register(subject, schema)

    assert rest.register(subject, json.dumps(json.loads(schema), indent=2, sort_keys=True)) == schema_id
    assert rest.register(f"{name}/other é", schema) == schema_id
    assert rest.get(f"/subjects/{subject}/versions") == [1]
    assert rest.get(f"/subjects?subjectPrefix={name}") == [subject, f"{name}/other é"]
    assert rest.get(f"/subjects?subjectPrefix={name}&offset=1&limit=5") == [f"{name}/other é"]
    found = rest.get(f"/schemas/ids/{schema_id}")
    assert found["schema"] == schema and rest.get(f"/schemas/guids/{found['guid']}") == found
    assert rest.get(f"/schemas/ids/{schema_id}/schema") == json.loads(schema)
    assert rest.get(f"/schemas/ids/{schema_id}/versions")[0] == {"subject": subject, "version": 1}
    latest = rest.get(f"/subjects/{subject}/versions/latest")
    assert latest == found | {"subject": subject, "version": 1}
    assert rest.ok("POST", f"/subjects/{subject}", {"schema": schema}) == latest
    assert rest.get(f"/schemas?subjectPrefix={subject}") == [latest]


def test_errors_have_confluents_codes(rest, name, subject):
    rest.register(subject, record(name, id="int"))
    versions, other = f"/subjects/{subject}/versions", {"schema": record(name, id="string")}
    bad_default = {"type": "record", "name": name, "fields": [{"name": "id", "type": "int", "default": "x"}]}
    cases = [
        ("GET", "/subjects/missing/versions", None, 40401),
        ("POST", "/subjects/missing", other, 40401),
        ("GET", f"{versions}/2", None, 40402),
        ("GET", "/schemas/ids/2000000000", None, 40403),
        ("GET", "/schemas/ids/" + "9" * 5000, None, 40403),
        ("POST", f"/subjects/{subject}", other, 40403),
        ("GET", f"/config/{subject}", None, 40408),
        ("GET", f"/mode/{subject}", None, 40409),
        ("GET", "/associations/resources/-/topic", None, 404),
        ("PUT", "/subjects", None, 405),
        ("GET", "/subjects/%ff/versions", None, 400),
        ("POST", versions, other, 409),
        ("POST", versions, {"schema": "{"}, 42201),
        ("POST", versions, {"schema": '"\\ud800"'}, 42201),
        ("POST", versions, {"schema": json.dumps(bad_default)}, 42201),
        ("POST", versions, {"schema": "[" * 100_000}, 42201),
        ("POST", versions, {"schema": " " * subjects.MAX_SCHEMA_BYTES + '"int"'}, 42201),
        ("POST", versions, other | {"schemaType": "XML"}, 42201),
        ("POST", versions, other | reference("Missing", "missing"), 42201),
        ("POST", versions, other | {"ruleSet": {"domainRules": [{"type": "ENCRYPT"}]}}, 42201),
        ("POST", versions, [], 42201),
        ("GET", f"{versions}/0", None, 42202),
        ("PUT", "/config", {"compatibility": "SIDEWAYS"}, 42203),
        ("PUT", "/mode", {"mode": "OFF"}, 42204),
        ("POST", versions, other | {"id": 5}, 42205),
        ("POST", "/subjects/a%00b/versions", other, 42208),
    ]
    for method, path, body, error_code in cases:
        reply = rest.call(method, path, body)
        assert (reply.status, reply.error_code) == (int(str(error_code)[:3]), error_code), (path, reply)
    assert rest.get(versions) == [1]


def test_transitive_level_checks_every_version(rest, name, subject):
    for schema in (record(name, "note"), record(name)):
        rest.register(subject, schema)
    changed = {"type": "record", "name": name, "fields": [{"name": "note", "type": "int", "default": 0}]}
    body, test = {"schema": json.dumps(changed)}, f"/compatibility/subjects/{subject}/versions"
    assert rest.ok("POST", test, body) == rest.ok("POST", f"{test}/latest", body) == {"is_compatible": True}
    assert rest.ok("POST", f"{test}/1?verbose=true", body)["messages"]

    rest.ok("PUT", f"/config/{subject}", {"compatibility": "backward_transitive"})
    assert rest.get(f"/config/{subject}") == {"compatibilityLevel": "BACKWARD_TRANSITIVE"}
    assert rest.try_register(subject, body["schema"]).status == 409

    rest.ok("DELETE", f"/config/{subject}")
    assert rest.get(f"/config/{subject}?defaultToGlobal=true") == {"compatibilityLevel": "BACKWARD"}
    assert rest.try_register(subject, body["schema"]).body["version"] == 3


@pytest.mark.slow
def test_lenient_policy_lets_an_open_json_schema_evolve(rest, env, subject):
    def register(*names: str) -> int:
        schema = {"type": "object", "properties": {name: {"type": "string"} for name in names}}
        return rest.try_register(subject, json.dumps(schema), schemaType="JSON").status

    path, lenient = f"/config/{subject}", {"compatibilityPolicy": "LENIENT"}
    assert [register("a"), register("a", "b")] == [200, 409]

    assert rest.ok("PUT", path, {"compatibilityPolicy": "lenient"}) == lenient
    assert rest.get(path) == lenient | {"compatibilityLevel": "BACKWARD"}
    rest.ok("PUT", path, {"compatibility": "FULL"})
    assert rest.get(path) == lenient | {"compatibilityLevel": "FULL"}
    assert env.admin.describe_subject(subject).compatibility_policy == "LENIENT"
    assert register("a", "b") == 200

    rest.ok("PUT", path, {"compatibilityPolicy": None})
    assert rest.get(path) == {"compatibilityLevel": "FULL"}
    assert register("a", "b", "c") == 409

    rest.ok("PUT", path, lenient)
    assert rest.ok("DELETE", path) == lenient | {"compatibilityLevel": "FULL"}
    assert rest.call("GET", path).error_code == 40408


def test_subject_can_override_the_default_policy(rest, subject, request):
    request.addfinalizer(lambda: rest.ok("DELETE", "/config"))
    rest.ok("PUT", "/config", {"compatibilityPolicy": "LENIENT"})
    rest.ok("PUT", f"/config/{subject}", {"compatibility": "FULL"})
    rest.register(subject, '{"type": "object"}', schemaType="JSON")
    body = {"schema": '{"type": "object", "properties": {"a": {"type": "null"}}}', "schemaType": "JSON"}
    test = f"/compatibility/subjects/{subject}/versions"

    assert rest.ok("POST", test, body) == {"is_compatible": True}
    rest.ok("PUT", f"/config/{subject}", {"compatibilityPolicy": "STRICT"})
    assert rest.ok("POST", test, body) == {"is_compatible": False}


def test_unsupported_option_is_rejected_unless_it_requests_nothing(rest, name, subject):
    config, versions = f"/config/{subject}", f"/subjects/{subject}/versions"
    level, schema = {"compatibility": "NONE"}, {"schema": record(name)}
    for method, path, body in [
        ("PUT", config, level | {"compatibilityGroup": "major"}),
        ("PUT", config, level | {"alias": "other"}),
        ("PUT", config, level | {"normalize": True}),
        ("PUT", config, level | {"validateNewSchemas": False}),
        ("PUT", config, level | {"compatibilityPolicy": "LOGICAL"}),
        ("PUT", config, level | {"defaultMetadata": {"properties": {"owner": "me"}}}),
        ("PUT", f"/mode/{subject}", {"mode": "READONLY", "until": 5}),
        ("POST", versions, schema | {"schemaTagsToAdd": [{"tags": ["PII"]}]}),
        ("POST", versions, schema | {"version": 2}),
        ("POST", f"{versions}?dryRun=true", schema),
        ("GET", "/schemas?ruleType=ENCRYPT", None),
        ("GET", "/schemas?format=ignore_extensions", None),
    ]:
        assert rest.call(method, path, body).status == 422, (path, body)
    assert [rest.call("GET", path).status for path in (config, f"/mode/{subject}", versions)] == [404] * 3

    rest.ok("PUT", config, level | {"alias": None, "normalize": False, "defaultRuleSet": {"domainRules": []}})
    unused = {"metadata": {"tags": {}, "properties": None}, "ruleSet": None, "id": -1, "version": 1, "subject": subject}
    schema_id = rest.ok("POST", f"{versions}?normalize=True", schema | unused)["id"]
    rest.get(f"/schemas/ids/{schema_id}?fetchMaxId=false&subject={subject}&format=")


@pytest.mark.slow
def test_successor_of_an_imported_schema_can_keep_its_invalid_default(rest, name, subject):
    def schema(*names: str) -> str:
        fields = [{"name": field, "type": "string", "default": None} for field in names]
        return json.dumps({"type": "record", "name": name, "fields": fields})

    schema_id = rest.register(name, record(name)) + 1
    rest.ok("PUT", f"/mode/{subject}", {"mode": "IMPORT"})
    rest.register(subject, schema("a", "b"), id=schema_id)
    rest.ok("DELETE", f"/mode/{subject}")

    assert rest.register(subject, schema("a", "b")) == schema_id
    assert [rest.try_register(subject, schema(field)).status for field in "ca"] == [422, 200]


@pytest.mark.slow
def test_explicit_map_entry_is_a_spelling_only_with_normalization(rest, name, subject):
    entry = "message TagsEntry { option map_entry = true; string key = 1; int32 value = 2; }"
    short, explicit = (
        {"schema": f'syntax = "proto3"; message {name} {{ {body} }}', "schemaType": "PROTOBUF"}
        for body in ("map<string, int32> tags = 1;", f"repeated TagsEntry tags = 1; {entry}")
    )
    first = rest.ok("POST", f"/subjects/{subject}/versions", short)
    assert rest.ok("POST", f"/subjects/{subject}?normalize=true", explicit) == first

    second = rest.ok("POST", f"/subjects/{subject}/versions", explicit)
    assert (second["version"], second["schema"]) == (2, explicit["schema"])
    assert rest.ok("POST", f"/subjects/{subject}?normalize=true", explicit) == second


def test_only_one_of_several_conflicting_versions_is_accepted(rest, name, subject):
    rest.register(subject, record(name))
    defaults = {"int": 0, "string": "", "boolean": False}
    fields = [{"name": "new", "type": kind, "default": default} for kind, default in defaults.items()]
    schemas = [json.dumps({"type": "record", "name": name, "fields": [field]}) for field in fields]

    with ThreadPoolExecutor(len(schemas)) as pool:
        replies = list(pool.map(lambda schema: rest.try_register(subject, schema), schemas))

    assert sorted(reply.status for reply in replies) == [200, 409, 409]


def test_deleted_schema_is_readable_until_its_permanent_deletion(rest, name, subject):
    first, second = (rest.register(subject, schema) for schema in (record(name), record(name, "note")))
    path = f"/subjects/{subject}"

    assert rest.call("DELETE", f"{path}/versions/2?permanent=true").error_code == 40407
    assert rest.ok("DELETE", f"{path}/versions/latest") == 2
    assert rest.call("DELETE", f"{path}/versions/2").error_code == 40406
    assert (rest.get(f"{path}/versions"), rest.get(f"{path}/versions?deleted=true")) == ([1], [1, 2])
    assert rest.call("DELETE", f"{path}?permanent=true").error_code == 40405
    assert rest.ok("DELETE", path) == [1]
    assert rest.call("DELETE", path).error_code == 40404
    assert subject not in rest.get("/subjects") and subject in rest.get("/subjects?deleted=true")
    assert rest.get(f"/schemas/ids/{first}")["schema"] == record(name)

    assert rest.ok("DELETE", f"{path}?permanent=true") == [1, 2]
    assert rest.call("GET", f"/schemas/ids/{first}").error_code == 40403
    assert rest.register(subject, record(name)) > second  # Records may still have the old ids.


def test_referenced_version_outlasts_its_referrers(rest, env, name, subject):
    rest.register(name, record(name, id="int"))
    order = rest.register(subject, record("Order", part=name), **reference(name, name, version=-1))

    assert rest.get(f"/schemas/ids/{order}")["references"] == reference(name, name)["references"]
    assert rest.get(f"/subjects/{name}/versions/1/referencedby") == [order]
    assert parse_avro(env.admin.get_schema(order))["fields"][0]["type"]["fields"] == [{"name": "id", "type": "int"}]
    assert rest.call("DELETE", f"/subjects/{name}").error_code == 42206
    rest.ok("DELETE", f"/subjects/{subject}")
    rest.ok("DELETE", f"/subjects/{name}")
    assert rest.call("DELETE", f"/subjects/{name}?permanent=true").error_code == 42206


def test_references_cannot_multiply(rest, name):
    replies = [rest.try_register(f"{name}.0", "true", schemaType="JSON")]
    for level in range(1, 4):
        references = [{"name": f"{level}.{n}", "subject": f"{name}.{level - 1}", "version": 1} for n in range(10)]
        replies.append(rest.try_register(f"{name}.{level}", "true", schemaType="JSON", references=references))
    assert [reply.error_code for reply in replies] == [None, None, None, 42201]


def test_protobuf_is_served_as_source_and_as_a_descriptor(rest, env, name, subject):
    source = f'syntax = "proto3"; // A comment.\nmessage {name} {{ int32 id = 1; }}'
    schema_id = rest.register(subject, source, schemaType="PROTOBUF")
    descriptor = rest.get(f"/schemas/ids/{schema_id}?format=serialized")["schema"]

    assert rest.get(f"/schemas/ids/{schema_id}")["schema"] == env.admin.get_schema(schema_id, True).text == source
    assert parse_protobuf(env.admin.get_schema(schema_id)).serialized_pb == base64.b64decode(descriptor)
    assert rest.register(subject, descriptor, schemaType="PROTOBUF") == schema_id


def test_import_keeps_ids_and_versions(rest, name, subject):
    base = rest.register(subject, record(name, "first")) + 100
    guid = "00000000-0000-0000-0000-00000000002a"
    assert rest.call("PUT", f"/mode/{subject}", {"mode": "IMPORT"}).error_code == 42205
    rest.ok("PUT", f"/mode/{subject}?force=true", {"mode": "IMPORT"})

    for _ in range(2):  # An import can be repeated. Its versions need not be compatible or in order.
        assert rest.register(subject, record(name, id="int"), id=base + 1, version=7, guid=guid) == base + 1
        assert rest.register(subject, record(name, id="string"), id=base, version=5) == base
    assert rest.get(f"/subjects/{subject}/versions") == [1, 5, 7]
    assert rest.get(f"/schemas/guids/{guid}")["id"] == base + 1
    for fields in ({"id": base, "version": 8}, {"id": base + 2, "version": 7}, {}):
        assert rest.try_register(subject, record(name, "other"), **fields).error_code == 42205

    rest.ok("DELETE", f"/mode/{subject}")
    added = rest.try_register(subject, record(name, "other", id="int")).body
    assert (added["id"], added["version"]) == (base + 2, 8)


def test_read_only_subject_serves_its_producers(rest, name, subject):
    schema_id = rest.register(subject, record(name))
    rest.ok("PUT", f"/mode/{subject}", {"mode": "READONLY"})

    assert rest.register(subject, record(name)) == schema_id
    assert rest.try_register(subject, record(name, "note")).error_code == 42205
    assert rest.call("DELETE", f"/subjects/{subject}").error_code == 42205


@pytest.mark.parametrize("limit", ["MAX_VERSIONS", "MAX_VERSIONS_PER_SUBJECT", "schema.registry.max.bytes"])
def test_full_registry_rejects_only_new_versions(rest, env, name, subject, limit, monkeypatch, request):
    schema_id = rest.register(subject, record(name))
    if limit.isupper():
        monkeypatch.setattr(controller, limit, 1)
    else:
        env.admin.alter_cluster_config({limit: 0})
        request.addfinalizer(lambda: env.admin.alter_cluster_config({limit: None}))

    assert rest.try_register(subject, record(name, "note")).error_code == 42205
    assert rest.register(subject, record(name)) == schema_id


def test_admin_clients_describe_subjects(rest, env, name, subject):
    ids = [rest.register(subject, schema) for schema in (record(name), record(name, "a"), record(name, "b"))]
    rest.ok("DELETE", f"/subjects/{subject}/versions/3")

    described = env.admin.describe_subject(subject)
    assert [(one.version, one.schema_id) for one in described.versions] == [(1, ids[0]), (2, ids[1])]
    assert env.admin.describe_subject(subject, deleted=True).versions[2].is_deleted
    (summary,) = [one for one in env.admin.list_subjects() if one.subject == subject]
    assert (summary.schema_type, summary.latest_id, summary.compatibility) == ("AVRO", ids[1], "BACKWARD")
    with pytest.raises(errors.SchemaNotFound):
        env.admin.get_schema(-5)
    with pytest.raises(errors.SubjectNotFound):
        env.admin.describe_subject("missing")

    async def read():
        async with aio.AdminClient(**env.superuser) as admin:
            return await admin.list_subjects(), await admin.describe_subject(subject), await admin.get_schema(ids[2])

    assert asyncio.run(read()) == (env.admin.list_subjects(), described, env.admin.get_schema(ids[2]))


def test_command_line_shows_subjects_and_the_url(rest, cluster, name, subject):
    first, second = (rest.register(subject, schema) for schema in (record(name), record(name, "note")))
    cli = Cli(cluster.bootstrap_servers)
    cli.environment["RAYQUEUE_TOKEN"] = TOKEN

    row = [subject, "AVRO", "2", str(second), "BACKWARD", "READWRITE"]
    assert row in [line.split() for line in cli.lines("subject", "list")]
    assert [one["schema_id"] for one in cli.json("subject", "describe", subject)["versions"]] == [first, second]
    assert cli.lines("subject", "describe", subject)[-1].split() == ["2", str(second), "AVRO", "active"]
    assert cli.lines("subject", "schema", subject) == [record(name, "note")]
    assert cli.lines("subject", "schema", subject, "--version", 1) == [record(name)]
    assert cli.lines("subject", "schema", "--id", first) == [record(name)]
    cli("subject", "schema", subject, "--version", 3, status=FAILURE)
    assert cli.json("status")["schema_registry_url"] == cluster.schema_registry_url
    assert cluster.schema_registry_url in cli("status", "--verbose").stdout
