# SPDX-License-Identifier: Apache-2.0
"""The lifecycle of requests and transfers, without clocks, threads, I/O or randomness.

Read ``table`` first: it has every transition. ``waits`` has every reason to wait. The connector
gives events to ``core.Core``, and performs the commands that ``Core`` returns.
"""

from umbp.fsm.commands import CancelTransfer as CancelTransfer
from umbp.fsm.commands import Command as Command
from umbp.fsm.commands import Compute as Compute
from umbp.fsm.commands import Delay as Delay
from umbp.fsm.commands import DropLookup as DropLookup
from umbp.fsm.commands import Load as Load
from umbp.fsm.commands import NotePhase as NotePhase
from umbp.fsm.commands import NoteReset as NoteReset
from umbp.fsm.commands import NoteTransfer as NoteTransfer
from umbp.fsm.commands import Notice as Notice
from umbp.fsm.commands import Phase as Phase
from umbp.fsm.commands import PinBlocks as PinBlocks
from umbp.fsm.commands import PinObjects as PinObjects
from umbp.fsm.commands import ReleasePins as ReleasePins
from umbp.fsm.commands import StartLoad as StartLoad
from umbp.fsm.commands import StartLookup as StartLookup
from umbp.fsm.commands import StartStore as StartStore
from umbp.fsm.commands import Verdict as Verdict
from umbp.fsm.core import Core as Core
from umbp.fsm.core import NoHitYet as NoHitYet
from umbp.fsm.events import AdmissionAsked as AdmissionAsked
from umbp.fsm.events import BlocksDeferred as BlocksDeferred
from umbp.fsm.events import BlocksFilled as BlocksFilled
from umbp.fsm.events import BlocksGranted as BlocksGranted
from umbp.fsm.events import BoundaryOffered as BoundaryOffered
from umbp.fsm.events import ComputeAdmitted as ComputeAdmitted
from umbp.fsm.events import EpochRaised as EpochRaised
from umbp.fsm.events import Event as Event
from umbp.fsm.events import KvRejected as KvRejected
from umbp.fsm.events import LeaseExtended as LeaseExtended
from umbp.fsm.events import LeaseSent as LeaseSent
from umbp.fsm.events import LoadAdmitted as LoadAdmitted
from umbp.fsm.events import LoadPromised as LoadPromised
from umbp.fsm.events import LoadRefused as LoadRefused
from umbp.fsm.events import LookupAnswered as LookupAnswered
from umbp.fsm.events import LookupAsked as LookupAsked
from umbp.fsm.events import LookupSkipped as LookupSkipped
from umbp.fsm.events import LossFound as LossFound
from umbp.fsm.events import ObjectsPinned as ObjectsPinned
from umbp.fsm.events import OtherLoadAdmitted as OtherLoadAdmitted
from umbp.fsm.events import Preempted as Preempted
from umbp.fsm.events import PrefixMissed as PrefixMissed
from umbp.fsm.events import RankArriving as RankArriving
from umbp.fsm.events import RankFailed as RankFailed
from umbp.fsm.events import RankStalled as RankStalled
from umbp.fsm.events import RankSucceeded as RankSucceeded
from umbp.fsm.events import RequestArrived as RequestArrived
from umbp.fsm.events import RequestFinished as RequestFinished
from umbp.fsm.events import ReuseNeared as ReuseNeared
from umbp.fsm.events import StorePostponed as StorePostponed
from umbp.fsm.events import StoreResumed as StoreResumed
from umbp.fsm.events import StoreWithdrawn as StoreWithdrawn
from umbp.fsm.lease import LeaseKind as LeaseKind
from umbp.fsm.lease import LeasePart as LeasePart
from umbp.fsm.lease import LeaseState as LeaseState
from umbp.fsm.lease import LoadMode as LoadMode
from umbp.fsm.lease import TransferLease as TransferLease
from umbp.fsm.limits import CoreLimits as CoreLimits
from umbp.fsm.request import RequestContext as RequestContext
from umbp.fsm.request import RequestState as RequestState
from umbp.fsm.request import Wait as Wait
