"""Serves moto's EC2, IAM and S3, and the instance metadata. This program runs on a simulated machine.

moto checks the signature of each request, and the caller's policies for its action. This program adds two checks of
AWS that moto lacks: the launch of an instance needs `iam:PassRole`, and a request to S3 must name the bucket's region.

The arguments are the region and the port. Each line of the standard output is JSON. The first has the operator's
credentials. Each later one has the running instances, and the request that has changed them waits until the standard
input confirms it with a line. The standard error gets one line that starts with "Denied" for each denied request.
"""

from __future__ import annotations

import io
import json
import logging
import re
import sys
import threading

from moto import settings
from moto.core import DEFAULT_ACCOUNT_ID as ACCOUNT
from moto.ec2.models import ec2_backends
from moto.iam.access_control import IAMPolicy, PermissionResult, create_access_key
from moto.iam.models import iam_backends
from moto.server import DomainDispatcherApplication, create_backend_app
from moto.sts.models import sts_backends
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

REGION, PORT = sys.argv[1], int(sys.argv[2])
CREDENTIALS_PATH = "/latest/meta-data/iam/security-credentials/"
STATE_CHANGES = ("RunInstances", "StartInstances", "StopInstances", "TerminateInstances")

ec2, iam, sts = ec2_backends[ACCOUNT][REGION], iam_backends[ACCOUNT]["aws"], sts_backends[ACCOUNT]["aws"]
moto = DomainDispatcherApplication(create_backend_app)
lock = threading.Lock()  # moto is not thread-safe.


@Request.application
def serve_api(request: Request) -> Response:
    body = request.get_data()
    key_id, region, service = re.search(
        r"Credential=(\w+)/\d+/([\w-]+)/(\w+)/", request.headers["Authorization"]
    ).groups()
    with lock:
        if service == "s3" and region != REGION:
            response = Response(f"The request names the region {region} instead of {REGION}.", 403)
        elif service == "ec2" and not may_pass_role(request, key_id):
            response = Response("The caller lacks iam:PassRole.", 403)
        else:
            response = Response.from_app(moto, request.environ | {"wsgi.input": io.BytesIO(body)}, buffered=True)
        if service == "ec2" and request.form["Action"] in STATE_CHANGES:
            report_instances()
    if response.status_code in (401, 403):
        print(f"Denied {request.remote_addr} {request.method} {request.url}: {response.data}", file=sys.stderr)
    return response


def may_pass_role(request: Request, key_id: str) -> bool:
    profile = request.form.get("IamInstanceProfile.Name")
    if profile is None:
        return True
    (role,) = iam.get_instance_profile(profile).roles
    policies = create_access_key(ACCOUNT, "aws", key_id, request.headers).collect_policies()
    results = [IAMPolicy(policy).is_action_permitted("iam:PassRole", role.arn) for policy in policies]
    return PermissionResult.PERMITTED in results


def report_instances() -> None:
    running = {
        instance.id: {
            "node_type": {tag["key"]: tag["value"] for tag in instance.get_tags()}["ray-user-node-type"],
            "private_ip": instance.private_ip,
            "public_ip": instance.public_ip,
            "key": ec2.key_pairs[instance.key_name].material_public.decode(),
        }
        for instance in ec2.all_instances()
        if instance.state == "running"
    }
    print(json.dumps(running), flush=True)
    input()


@Request.application
def serve_metadata(request: Request) -> Response:
    """Returns credentials of the role of the calling instance. The metadata has nothing else."""
    if request.path == "/latest/api/token":
        return Response("token")
    with lock:
        associations = ec2.iam_instance_profile_associations.values()
        profiles = [one.iam_instance_profile for one in associations if one.instance.private_ip == request.remote_addr]
        if not profiles or not f"{request.path}/".startswith(CREDENTIALS_PATH):
            return Response("Not found", 404)
        (role,) = profiles[0].roles
        if not request.path.endswith(role.name):
            return Response(role.name)
        session = sts.assume_role(REGION, "instance", role.arn, policy=None, duration=6 * 3600, external_id=None)
    credentials = {
        "Code": "Success",
        "AccessKeyId": session.access_key_id,
        "SecretAccessKey": session.secret_access_key,
        "Token": session.session_token,
        "Expiration": f"{session.expiration:%Y-%m-%dT%H:%M:%SZ}",
    }
    return Response(json.dumps(credentials))


def create_operator() -> dict[str, str]:
    """Creates a user who may do everything, and returns the environment variables with the user's credentials."""
    policy = {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
    iam.create_user(REGION, "operator")
    iam.put_user_policy("operator", "everything", json.dumps(policy))
    key = iam.create_access_key("operator")
    return {"AWS_ACCESS_KEY_ID": key.access_key_id, "AWS_SECRET_ACCESS_KEY": key.secret_access_key}


def main() -> None:
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    settings.INITIAL_NO_AUTH_ACTION_COUNT = 0
    api = make_server("0.0.0.0", PORT, serve_api, threaded=True)
    metadata = make_server("169.254.169.254", 80, serve_metadata, threaded=True)
    threading.Thread(target=metadata.serve_forever, daemon=True).start()
    print(json.dumps(create_operator()), flush=True)
    api.serve_forever()


if __name__ == "__main__":
    main()
