"""Tokens, told with python-consul or with py-consul: two clients with the same module name, of which the Python path chooses one.

Usage: access.py ADDRESS SECRET. The agent there denies what no rule allows, and knows a token with that secret that may do
everything. Prints one line per observation without what differs from run to run, as story.py does.
"""

import json
import pathlib
import re
import sys
import time

import consul

ADDRESS, SECRET = sys.argv[1:]
PATIENCE_SECONDS = 30
VOLATILE = {"CreateIndex", "ModifyIndex", "Hash", "CreateTime", "ExpirationTime"}
CLIENT = consul.Consul(host=ADDRESS, token=SECRET)


def plain(value):
    if isinstance(value, dict):
        return {key: plain(item) for key, item in sorted(value.items()) if key not in VOLATILE}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if isinstance(value, str):
        value = re.sub(r"reset index: \d+", "reset index: N", value)
        return re.sub(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}", "UUID", value)
    return value


def tell(title, act):
    try:
        said = plain(act())
    except consul.ConsulException as error:
        said = f"{type(error).__name__}: {plain(str(error))}"
    print(f"{title}: {json.dumps(said, sort_keys=True)}", flush=True)


def tell_rights(title, token):
    """What somebody with a token may do with two keys."""
    client = consul.Consul(host=ADDRESS, token=token)
    for key in ("a/x", "b/x"):
        tell(f"{title} writes {key}", lambda: client.kv.put(key, "1"))
        tell(f"{title} reads {key}", lambda: client.kv.get(key)[1] is not None)


def rules(grant):
    return f'key_prefix "a/" {{ policy = "{grant}" }}'


def first_acl_system():
    acl = CLIENT.acl
    token = acl.create(name="web", type="client", rules='key "a/" { policy = "write" }')
    tell("info", lambda: acl.info(token))
    tell_rights("token", token)
    tell("update", lambda: acl.update(token, name="web", type="client", rules='key "a/" { policy = "read" }') == token)
    tell_rights("updated token", token)
    clone = acl.clone(token)
    tell("clone", lambda: acl.info(clone))
    tell("list", lambda: sorted(one["Name"] for one in acl.list()))
    tell("list by nobody", lambda: consul.Consul(host=ADDRESS).acl.list())
    for secret in (token, clone):
        tell("destroy", lambda: acl.destroy(secret))
    tell("info of nothing", lambda: acl.info(token))
    tell_rights("destroyed token", token)


def tokens():
    acl = CLIENT.acl
    tell("bootstrap again", lambda: re.sub(r"\d+", "N", str(acl.bootstrap())))
    policy = acl.policy.create("a", description="keys", rules={"key_prefix": {"a/": {"policy": "write"}}})
    tell("policy", lambda: acl.policy.read(policy["ID"]))
    role = acl.role.create("r", policies_name=["a"], service_identities=[{"ServiceName": "web"}])
    tell("role", lambda: acl.role.read_by_name("r"))
    token = acl.token.create(roles_name=["r"], description="for web")
    tell("token", lambda: acl.token.read(token["AccessorID"]))
    tell_rights("token", token["SecretID"])
    tell("who am I", lambda: acl.token.read_self(token=token["SecretID"]))
    tell("clone", lambda: acl.token.clone(token["AccessorID"], description="copy"))
    tell("update", lambda: acl.token.update(token["AccessorID"], policies_id=[policy["ID"]], description="less"))
    tell("tokens", lambda: sorted(one["Description"] for one in acl.token.list()))
    tell("tokens by nobody", lambda: consul.Consul(host=ADDRESS).acl.token.list())
    tell("delete policy", lambda: acl.policy.delete(policy["ID"]))
    tell_rights("token without policy", token["SecretID"])
    tell("delete token", lambda: acl.token.delete(token["AccessorID"]))
    tell_rights("deleted token", token["SecretID"])
    tell("delete role", lambda: acl.role.delete(role["ID"]))


def login():
    """With the method and the identity of the recorded cases."""
    acl = CLIENT.acl
    cases = pathlib.Path(__file__).parent / "../../cases/acl/login.json"
    steps = json.loads(cases.read_text(encoding="utf-8"))["steps"]
    method = steps[0]["body"]
    bearer = next(step["body"]["BearerToken"] for step in steps if "acl/login" in step["do"] and step["status"] == 200)
    tell("auth method", lambda: acl.auth_method.create("m", "jwt", config=method["Config"], max_token_ttl="1h"))
    tell("login without a rule", lambda: acl.login("m", bearer))
    rule = acl.binding_rule.create("m", "service", "web", description="everybody")
    tell("binding rule", lambda: acl.binding_rule.read(rule["ID"]))
    token = acl.login("m", bearer, meta={"from": "a test"})
    tell("login", lambda: {**token, "SecretID": ""})
    web = consul.Consul(host=ADDRESS, token=token["SecretID"])
    tell("registers web", lambda: web.agent.service.register("web"))
    tell("registers db", lambda: web.agent.service.register("db"))
    tell("logout", lambda: acl.logout(token["SecretID"]))
    tell("registers after that", lambda: web.agent.service.register("web"))
    tell("delete auth method", lambda: acl.auth_method.delete("m"))
    tell("binding rules", lambda: acl.binding_rule.list())


def wait_for_the_token():
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            if CLIENT.kv.put("ready", "1"):
                return
        except (OSError, consul.ConsulException):
            assert time.monotonic() < deadline, f"the token does not work after {PATIENCE_SECONDS} s"
            time.sleep(0.05)


wait_for_the_token()
for chapter in (tokens, login) if hasattr(CLIENT.acl, "policy") else (first_acl_system,):
    print(f"# {chapter.__name__}", flush=True)
    chapter()
