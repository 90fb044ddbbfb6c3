"""The RPCs that manage users, ACLs and quotas. The active coordinator serves them. No request contains a password."""

from __future__ import annotations

from typing import Annotated

import msgspec

from rayqueue.common.protocol.api import Api, Name, ShortList
from rayqueue.common.protocol.controller import ChangeResponse
from rayqueue.common.protocol.versions import ApiMessage
from rayqueue.common.security.acls import Acl, AclFilter
from rayqueue.common.security.quotas import QuotaEntity, QuotaType
from rayqueue.common.security.scram import ScramCredential, ScramMechanism

_ONE_FOR_EACH_MECHANISM = msgspec.Meta(max_length=len(ScramMechanism))


class AlterUserRequest(ApiMessage):
    """Creates a user or changes its credentials. A user whose last credential is removed is deleted (KIP-554).

    Attributes:
        credentials: The credentials to add or replace. A new user without any can log in only with a certificate.
        removed: The mechanisms whose credentials are removed.
        must_exist: True if the user must exist, False if it must be new, and None if either is accepted.
    """

    name: Name
    credentials: Annotated[list[ScramCredential], _ONE_FOR_EACH_MECHANISM] = []
    removed: Annotated[list[ScramMechanism], _ONE_FOR_EACH_MECHANISM] = []
    must_exist: bool | None = None


class DeleteUserRequest(ApiMessage):
    """Deletes a user and ends its connections. Its ACLs remain."""

    name: Name


class DescribeUsersRequest(ApiMessage):
    """Requests all users."""


class UserInfo(ApiMessage):
    """A user, with the number of iterations for each mechanism that has a credential."""

    name: str
    iterations: dict[ScramMechanism, int]


class UsersResponse(ChangeResponse):
    """The users in the order of their names. The response to a change has none."""

    users: list[UserInfo] = []


class CreateAclsRequest(ApiMessage):
    """Adds ACLs atomically. It is no error if one exists."""

    acls: ShortList[Acl]


class DeleteAclsRequest(ApiMessage):
    """Removes the ACLs that a filter selects."""

    filter: AclFilter


class DescribeAclsRequest(ApiMessage):
    """Requests the ACLs that a filter selects."""

    filter: AclFilter


class AclsResponse(ChangeResponse):
    """The ACLs that were added, removed or selected."""

    acls: list[Acl]


class AlterQuotaRequest(ApiMessage):
    """Changes limits of an entity. A value of `None` removes the limit."""

    entity: QuotaEntity
    limits: Annotated[dict[QuotaType, float | None], msgspec.Meta(max_length=len(QuotaType))]
    validate_only: bool = False


class DescribeQuotasRequest(ApiMessage):
    """Requests all quotas."""


class QuotasResponse(ChangeResponse):
    """The limits of each entity that has any. The response to a change has none."""

    quotas: list[tuple[QuotaEntity, dict[QuotaType, float]]] = []


ALTER_USER = Api(10_700, "AlterUser", AlterUserRequest, UsersResponse)
DELETE_USER = Api(10_701, "DeleteUser", DeleteUserRequest, UsersResponse)
DESCRIBE_USERS = Api(10_702, "DescribeUsers", DescribeUsersRequest, UsersResponse)
CREATE_ACLS = Api(10_710, "CreateAcls", CreateAclsRequest, AclsResponse)
DELETE_ACLS = Api(10_711, "DeleteAcls", DeleteAclsRequest, AclsResponse)
DESCRIBE_ACLS = Api(10_712, "DescribeAcls", DescribeAclsRequest, AclsResponse)
ALTER_QUOTA = Api(10_720, "AlterQuota", AlterQuotaRequest, QuotasResponse)
DESCRIBE_QUOTAS = Api(10_721, "DescribeQuotas", DescribeQuotasRequest, QuotasResponse)
